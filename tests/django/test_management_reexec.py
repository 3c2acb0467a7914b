"""A worker that ``manage.py`` starts imports the same modules as ``manage.py``."""

import os
import subprocess
import sysconfig
import venv
from pathlib import Path

import pytest

import postroom
from testbed.waiting import TIMEOUT

MANAGE = """
import os, sys
sys.path += {appended!r}
os.environ["DJANGO_SETTINGS_MODULE"] = "settings"
from django.core.management import execute_from_command_line
execute_from_command_line(sys.argv)
"""

SETTINGS = """
import pathlib
INSTALLED_APPS = ["postroom.django", "shop"]
BASE_DIR = pathlib.Path(__file__).parent
"""

JOBS = """
import pathlib, library
from postroom import job

@job
def note() -> None:
    pathlib.Path("imported").write_text(library.__file__)
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    ("other_copy_by", "postroom_by"), [("pth", "pth"), ("manage.py", "pth"), ("nothing", "manage.py")]
)
def test_a_folder_at_the_end_of_the_path_hides_no_installed_package(
    tmp_path: Path, other_copy_by: str, postroom_by: str
) -> None:
    venv.create(tmp_path / "venv", symlinks=True)
    (installed,) = tmp_path.glob("venv/lib/python*/site-packages")
    other = tmp_path / "other"
    folders: dict[str, list[str]] = {"pth": [sysconfig.get_path("purelib")], "manage.py": []}
    folders[postroom_by].append(str(Path(postroom.__file__).parents[1]))
    if other_copy_by in folders:
        folders[other_copy_by].append(str(other))
    files = {
        installed / "library.py": "",
        installed / "more.pth": "\n".join(folders["pth"]),
        other / "library.py": "",
        tmp_path / "manage.py": MANAGE.format(appended=folders["manage.py"]),
        tmp_path / "settings.py": SETTINGS,
        tmp_path / "shop/__init__.py": "",
        tmp_path / "shop/jobs.py": JOBS,
    }
    for file, text in files.items():
        file.parent.mkdir(exist_ok=True)
        file.write_text(text)
    environment = {name: value for name, value in os.environ.items() if not name.startswith(("POSTROOM", "PYTHON"))}
    for words in (
        ["shell", "-c", "import shop.jobs; shop.jobs.note.enqueue()"],
        ["postroom", "worker", "--until-empty"],
    ):
        command = [tmp_path / "venv/bin/python", "manage.py", *words]
        done = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True, timeout=TIMEOUT)
        assert done.returncode == 0, done.stderr
    assert (tmp_path / "imported").read_text() == str(installed / "library.py")
