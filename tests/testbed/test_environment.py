"""Which versions ``make test-newest`` and ``make test-lowest`` choose."""

from pathlib import Path

import pytest

from testbed.environment import lowest_versions, pythons


@pytest.mark.medium
def test_each_lower_bound_becomes_a_constraint() -> None:
    extras = {"one": ["b[x,y]>=2.0.24,<3", "c<4,>=3; os_name != 'nt'"], "two": ["d; python_version >= '3.12'", "e"]}
    project = {"dependencies": ["a-a>=1"], "optional-dependencies": extras}
    assert lowest_versions(project) == ["a-a==1", "b==2.0.24", "c==3"]


@pytest.mark.medium
def test_only_supported_pythons_that_run_are_found(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    programs = {
        "shims/python3.10": "echo 3 10 1",
        "shims/python3.11": "echo 3 11 2",
        "shims/python3.11-config": "echo usage",
        "shims/python3.14": "exit 127",
        "versions/3.13.0/bin/python3.13": "echo 3 13 0",
    }
    for name, line in programs.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"#!/bin/sh\n{line}\n")
        (tmp_path / name).chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path / "shims"))
    monkeypatch.setenv("PYENV_ROOT", str(tmp_path))
    assert pythons(">=3.11") == {
        (3, 11, 2): tmp_path / "shims/python3.11",
        (3, 13, 0): tmp_path / "versions/3.13.0/bin/python3.13",
    }
