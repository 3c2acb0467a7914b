"""A line of ``--env-file`` has the same value in a shell and in a service, or it is refused."""

import subprocess
import sys
from pathlib import Path

import pytest

from postroom.errors import SettingsError
from postroom.operate.deploy.env_file import EnvFile
from postroom.operate.deploy.env_file_check import refuse_ambiguous_lines

ACCEPTED = {
    "KEY=": "",
    "  KEY=a \t": "a",
    "KEY=#a#b=c": "#a#b=c",
    "KEY=https://a.example/~b?c=*,{d}": "https://a.example/~b?c=*,{d}",
    "KEY=^a$": "^a$",
    "KEY=é\xa0": "é\xa0",
    "KEY=a\\ b\\$c\\ ": "a b$c ",
    "KEY=a\\\nb": "ab",
    "KEY='a $b `c` \\ & # d'": "a $b `c` \\ & # d",
    'KEY="a \\"b\\" \\$c \\n $"': 'a "b" $c \\n $',
    "KEY='it'\"'\"'s'": "it's",
    "KEY='a\nexport B=b\n'": "a\nexport B=b\n",
    "KEY=a\n\n# KEY='b\nKEY=c": "c",
}
REFUSED = {
    "export KEY=hunter2": "begins with 'export'",
    "KEY = hunter2": "is not an assignment",
    "KEY: hunter2": "is not an assignment",
    "; hunter2": "is not an assignment",
    "2KEY=hunter2": "is not an assignment",
    "KEY=hunter2 # old": "has a comment",
    "KEY= # hunter2": "has a comment",
    "KEY= hunter2": "has a space",
    "KEY=a hunter2": "has a space",
    "KEY=${A}hunter2": "only a shell expands",
    'KEY="a $hunter2"': "only a shell expands",
    "KEY=a$$hunter2": "only a shell expands",
    "KEY=`hunter2`": "only a shell expands",
    "KEY=~/hunter2": "only a shell expands",
    "KEY=a:~/hunter2": "only a shell expands",
    "KEY=a&hunter2": "special to a shell",
    'KEY=["hunter2"]': "special to a shell",
    "KEY='hunter2": "special to a shell",
}


def write(folder: Path, text: str, encoding: str = "utf-8") -> EnvFile:
    (folder / "shop.env").write_text(text, encoding=encoding)
    return EnvFile(str(folder / "shop.env"))


@pytest.mark.parametrize("text", ACCEPTED)
def test_an_accepted_line_has_the_value_that_a_shell_gives_it(tmp_path: Path, text: str) -> None:
    file = write(tmp_path, text)
    refuse_ambiguous_lines(file, is_for_systemd=True)
    in_shell = subprocess.check_output(["/bin/sh", "-c", '. "$0"; printf %s "$KEY"', file.path], text=True)
    assert file.variables == {"KEY": in_shell} == {"KEY": ACCEPTED[text]}
    from_windows = write(tmp_path, f"{text}\n".replace("\n", "\r\n"), "utf-8-sig")
    refuse_ambiguous_lines(from_windows, is_for_systemd=False)
    assert from_windows.variables == file.variables


@pytest.mark.parametrize("line", REFUSED)
def test_a_refusal_names_the_line_without_its_value(tmp_path: Path, line: str) -> None:
    file = write(tmp_path, f'# Keys\nFIRST="a\nb"\n{line}\n')
    with pytest.raises(SettingsError, match=rf"differently\. Line 4 .*{REFUSED[line]}") as refusal:
        refuse_ambiguous_lines(file, is_for_systemd=False)
    assert "hunter2" not in str(refusal.value)


@pytest.mark.parametrize(
    ("text", "encoding", "reason"),
    [
        ("KEY=a\n", "utf-8-sig", "byte-order mark"),
        ("KEY='a\r\nb'\r\n", "utf-8", "Windows line end"),
        ("KEY=é\n", "cp1252", "not in UTF-8"),
        ("KEY='a' # old\n", "utf-8", "has a comment"),
        ("# C:\\\nKEY=a\n", "utf-8", "ends with a backslash"),
    ],
)
def test_what_only_systemd_misreads_is_refused_only_for_it(
    tmp_path: Path, text: str, encoding: str, reason: str
) -> None:
    file = write(tmp_path, text, encoding)
    refuse_ambiguous_lines(file, is_for_systemd=False)
    with pytest.raises(SettingsError, match=f"Line 1 .*{reason}"):
        refuse_ambiguous_lines(file, is_for_systemd=True)


def test_systemd_may_get_a_byte_order_mark_before_a_comment(tmp_path: Path) -> None:
    file = write(tmp_path, "# Keys\r\nKEY=a\r\n", "utf-8-sig")
    refuse_ambiguous_lines(file, is_for_systemd=True)
    assert file.variables == {"KEY": "a"}


def test_utf_16_is_refused(tmp_path: Path) -> None:
    with pytest.raises(SettingsError, match="save it as UTF-8"):
        refuse_ambiguous_lines(write(tmp_path, "KEY=a\n", "utf-16"), is_for_systemd=False)


@pytest.mark.medium
def test_a_service_gets_the_bytes_of_the_file_in_an_ascii_locale(tmp_path: Path) -> None:
    file = write(tmp_path, "KEY=é\n")
    command = [sys.executable, "-m", EnvFile.__module__, file.path, "/usr/bin/printenv", "KEY"]
    assert subprocess.check_output(command, env={"LC_ALL": "C", "PYTHONUTF8": "0"}) == "é\n".encode()


def test_an_installed_service_still_reads_the_lines_that_deploy_refuses(tmp_path: Path) -> None:
    file = write(tmp_path, "export A=a\nB = b c \nC=a$b&c\nD='d' # old\n")
    assert file.variables == {"B": "b c", "C": "a$b&c", "D": "d"}
