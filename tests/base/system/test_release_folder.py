"""The folder of a release is told from one that lasts."""

from pathlib import Path

import pytest

from postroom.base.system.release_folder import describe_file_in_release


@pytest.mark.parametrize(
    ("folder", "link", "target", "release"),
    [
        ("releases/20270109/backend", None, None, "releases/20270109"),
        ("builds/blue/backend", "current", "builds/blue", "builds/blue"),
        ("shop-1.9", "shop", "shop-1.9", "shop-1.9"),
        ("shared", "current", "releases/1", None),
        ("releases/shared", None, None, None),
        ("shop2", None, None, None),
        ("disk1/shop", "shop", "disk1/shop", None),
        ("disk/shop2", "shop2", "disk/shop2", None),
    ],
)
def test_a_release_is_known_by_its_name_or_its_link(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    folder: str,
    link: str | None,
    target: str | None,
    release: str | None,
) -> None:
    (tmp_path / folder).mkdir(parents=True)
    if link and target:
        (tmp_path / link).symlink_to(target)
    if link not in (None, "current"):
        monkeypatch.setenv("PWD", f"{tmp_path}/{link}")
    description = describe_file_in_release(tmp_path / folder / "postroom.db")
    if release is None:
        assert description == ""
    else:
        assert f"and {tmp_path / release} is the folder of one release" in description
        assert f"such as {tmp_path}/shared," in description
