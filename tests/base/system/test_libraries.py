"""A module counts as imported only when its import has finished."""

import sys
import threading
from importlib import import_module
from types import SimpleNamespace

from postroom.base.system.libraries import imported
from testbed.waiting import TIMEOUT


def test_a_module_that_another_thread_is_importing_is_not_read(tmp_path, monkeypatch):
    gate = SimpleNamespace(reached=threading.Event(), opened=threading.Event())
    (tmp_path / "slow_library.py").write_text("import gate\ngate.reached.set()\ngate.opened.wait()\nNAME = 1\n")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setitem(sys.modules, "gate", gate)
    assert imported("slow_library") is None
    importer = threading.Thread(target=import_module, args=["slow_library"])
    importer.start()
    try:
        assert gate.reached.wait(TIMEOUT)
        assert imported("slow_library") is None
    finally:
        gate.opened.set()
        importer.join()
    assert imported("slow_library") is sys.modules.pop("slow_library")
