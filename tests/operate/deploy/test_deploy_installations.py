"""The printed files suit their installation, and replace no other's."""

import os
import re
import shutil
import subprocess
from pathlib import Path

import pytest

from tests.project import Project, Result

pytestmark = pytest.mark.medium

POSTGRESQL = "--broker=postgresql://127.0.0.1:1/shop"


class Server:
    """A machine whose units are in a temporary folder."""

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.units = folder / "units"
        self.units.mkdir()

    def project(self, path: str, broker: str = "production") -> Project:
        (self.folder / path).mkdir(parents=True)
        project = Project(self.folder / path, f"sqlite:///{self.folder}/{broker}.db")
        project.environment["SYSTEMD_UNIT_PATH"] = str(self.units)
        return project

    def install(self, project: Project, *flags: str) -> Result:
        result = project.command("deploy", "systemd", *flags)
        printed = result.out.replace("/etc/systemd/system", str(self.units))
        subprocess.run(["awk", "/^# file: /{file=$3} file{print > file}"], input=printed, text=True, check=True)
        return result

    def running_folder(self) -> str:
        (folder,) = re.findall(r"WorkingDirectory=(.*)", (self.units / "postroom-shop-shared.service").read_text())
        return str(Path(folder).relative_to(self.folder))


@pytest.fixture
def server(tmp_path: Path) -> Server:
    return Server(tmp_path)


@pytest.mark.parametrize(
    ("first", "second", "broker"),
    [
        ("production/shop", "staging/shop", "staging"),
        ("production/shop", "staging/shop", "production"),
        ("customer1/releases/1", "customer2/releases/1", "customer2"),
    ],
)
def test_another_installation_needs_its_own_name(server: Server, first: str, second: str, broker: str) -> None:
    server.install(server.project(first))
    other = server.project(second, broker)
    refused = server.install(other)
    assert (refused.status, refused.out) == (1, "")
    assert "--name NAME" in refused.err
    assert server.install(other, "--name=other").status == 0
    assert server.running_folder() == first


@pytest.mark.parametrize(
    ("first", "second", "broker"),
    [("shop-1.9/code", "shop-1.10/code", "production"), ("releases/3fa9c01", "releases/77b0e2d", "moved")],
)
def test_a_new_release_folder_takes_over(server: Server, first: str, second: str, broker: str) -> None:
    server.install(server.project(first))
    server.install(server.project(second, broker))
    assert server.running_folder() == second


@pytest.mark.parametrize("output", ["systemd", "supervisor", "cron"])
def test_the_default_file_in_a_release_is_refused(server: Server, output: str) -> None:
    project = server.project("releases/1")
    del project.environment["POSTROOM_BROKER"]
    refused = project.command("deploy", output, "--user=app")
    assert (refused.status, refused.out) == (1, "")
    assert f"move postroom.db* to a lasting folder such as {server.folder}/shared," in refused.err


def test_a_release_may_link_to_a_lasting_file(server: Server) -> None:
    project = server.project("releases/1")
    del project.environment["POSTROOM_BROKER"]
    (project.folder / "postroom.db").symlink_to(server.folder / "postroom.db")
    project.ok("deploy", "systemd", "--user=app")


def test_a_worker_runs_on_a_file_in_a_release_and_reports_it(server: Server) -> None:
    project = server.project("releases/1", broker="releases/1/postroom")
    project.ok("publish", project.invites, '{"email": "ada@example.com", "team": 1}')
    worker = project.command("worker", "--until-empty")
    assert worker.status == 0
    assert project.empty(project.invites)
    assert "warning The next release will leave the waiting jobs behind." in worker.err
    assert "[file-in-release]" in project.command("check").out


def test_a_project_that_has_moved_takes_over(server: Server) -> None:
    server.install(server.project("old"))
    shutil.rmtree(server.folder / "old")
    server.install(server.project("new", "moved"))
    assert server.running_folder() == "new"


def test_units_without_a_mark_are_known_by_their_folder(server: Server) -> None:
    production = server.project("production")
    (server.units / "postroom-shop-queue@.service").write_text(f"[Service]\nWorkingDirectory={production.folder}\n")
    assert server.install(server.project("staging")).status == 1
    assert server.install(production).status == 0


def test_two_environments_in_one_folder_are_two_installations(server: Server) -> None:
    project = server.project("shop")
    server.install(project)
    for environment, status in (("production", 0), ("staging", 1)):
        project.environment["POSTROOM_ENVIRONMENT"] = environment
        assert server.install(project).status == status


def test_two_env_files_with_their_own_brokers_are_two_installations(server: Server) -> None:
    project = server.project("shop")
    for name, status in (("production", 0), ("staging", 1)):
        (project.folder / name).touch()
        assert server.install(project, f"--env-file={name}", f"--broker=sqlite:///{name}.db").status == status


@pytest.mark.skipif(os.getuid() != 0, reason="only root can give a folder away")
def test_root_does_not_run_the_services_by_default(local: Project) -> None:
    assert "--user NAME" in local.command("deploy", "systemd", POSTGRESQL).err
    assert "\nUser=root\n" in local.ok("deploy", "systemd", POSTGRESQL, "--user=root")
    shutil.chown(local.folder, "daemon")
    assert "\nUser=daemon\n" in local.ok("deploy", "systemd", POSTGRESQL)


@pytest.mark.parametrize(("output", "folder"), [("systemd", "shop\\"), ("cron", "shop "), ("supervisor", "a ;b")])
def test_a_folder_that_the_file_cannot_hold_is_refused(server: Server, output: str, folder: str) -> None:
    result = server.project(folder).command("deploy", output)
    assert (result.status, result.out) == (1, "")
    assert "rename" in result.err


def test_jobs_share_the_temporary_folders_with_the_web_server(local: Project) -> None:
    units = local.ok("deploy", "systemd", POSTGRESQL, "--user=app")
    assert "PrivateTmp" not in units
    assert "ReadWritePaths=-/tmp\nReadWritePaths=-/var/tmp\n" in units


@pytest.mark.parametrize(
    ("image", "name"),
    [("registry.example.com:5000/shop:42", "postroom-shop"), ("acme/blog@sha256:00", "postroom-acme-blog-shop")],
)
def test_in_kubernetes_the_name_follows_the_image(local: Project, image: str, name: str) -> None:
    assert f"-l 'app.kubernetes.io/name={name}," in local.ok("deploy", "kubernetes", POSTGRESQL, f"--image={image}")
