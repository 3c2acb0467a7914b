"""Tests the datagrams with which one user's processes wake each other."""

import contextlib
import errno
import os
import shutil
import socket
import tempfile
import threading
from pathlib import Path
from types import SimpleNamespace

import msgspec
import pytest

from postroom.base.policy.report import ConsumerReport
from postroom.brokers.sqlite import questions, wake
from postroom.brokers.sqlite.liveness import SQLiteRegistration
from testbed.waiting import TIMEOUT


@pytest.fixture
def database(path: Path) -> str:
    path.touch()
    return os.fspath(path)


def test_a_consumer_of_many_queues_reports_all(database) -> None:
    """Also if the asking process gets no processor time meanwhile. Linux drops what its socket cannot hold."""
    reports = [ConsumerReport("c", f"q{number}", 1.0, 1, None, 0.0, 0, 0, None, None) for number in range(500)]
    with (
        contextlib.closing(wake.WakeSocket(database)) as asker,
        contextlib.closing(wake.WakeSocket(database)) as consumer,
    ):
        assert asker.address is not None
        questions.answer(consumer, asker.address, None, SimpleNamespace(on_question=lambda question: reports))
        received: list[ConsumerReport] = []
        with contextlib.suppress(BlockingIOError):
            while True:
                received += msgspec.json.Decoder(ConsumerReport).decode_lines(
                    asker.socket.recv(questions.MAX_RECEIVE_SIZE)
                )
        assert received == reports


@pytest.mark.medium
def test_an_answer_that_exceeds_the_buffer_arrives_whole(database, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(questions, "SEND_TIMEOUT", TIMEOUT)
    reports = [ConsumerReport("c", f"q{number}", 1.0, 1, None, 0.0, 0, 0, None, None) for number in range(5000)]
    with (
        contextlib.closing(wake.WakeSocket(database)) as asker,
        contextlib.closing(wake.WakeSocket(database)) as consumer,
    ):
        listener = SimpleNamespace(on_question=lambda question: reports)
        answering = threading.Thread(target=questions.answer, args=(consumer, asker.address, None, listener))
        answering.start()
        asker.socket.settimeout(TIMEOUT)
        received: list[ConsumerReport] = []
        while len(received) < len(reports):
            received += msgspec.json.Decoder(ConsumerReport).decode_lines(
                asker.socket.recv(questions.MAX_RECEIVE_SIZE)
            )
        answering.join()
    assert received == reports


@pytest.mark.parametrize("folder", ["near", "far" * 40], ids=len)
def test_processes_need_no_shared_tmp(folder: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    path = tmp_path / folder / "postroom.db"
    path.parent.mkdir()
    path.touch()
    monkeypatch.setattr(tempfile, "tempdir", tempfile.mkdtemp())
    with contextlib.closing(wake.WakeSocket(os.fspath(path))) as waiting:
        assert waiting.address is not None
        shutil.rmtree(tempfile.gettempdir())
        monkeypatch.undo()
        wake.notify(os.fspath(path), [waiting.address], 7, 1)
        assert waiting.receive() == ({7}, [])
        assert waiting.present()
    assert not list(Path(f"{path}{wake.SOCKETS}").iterdir())


def test_where_no_socket_can_be_made_beside_the_database_it_is_in_tmp(database: str) -> None:
    """As in the folders that Docker Desktop shares, and with older versions."""
    Path(f"{database}{wake.SOCKETS}").touch()
    with contextlib.closing(wake.WakeSocket(database)) as waiting:
        assert waiting.address is not None
        Path(f"{database}{wake.SOCKETS}").unlink()
        wake.notify(database, [waiting.address], 7, 1)
        assert waiting.receive() == ({7}, [])


def test_a_socket_is_made_as_soon_as_it_can_be(
    database: str, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    """A session lives for months, and a full disk or a missing folder does not."""
    Path(f"{database}{wake.SOCKETS}").touch()
    monkeypatch.setattr(wake, "MAX_FOLDER_LENGTH", 1000)
    monkeypatch.setattr(tempfile, "tempdir", f"{database}-missing")
    registration = SQLiteRegistration(database, "consumer")
    for _ in range(3):
        assert registration.prepare()[1] is None
        assert not registration.complete()
    assert caplog.text.count("the wake-up socket cannot be opened") == 1
    Path(f"{database}{wake.SOCKETS}").unlink()
    assert registration.prepare()[1] is not None
    assert registration.complete()
    registration.close()


def test_a_malformed_datagram_does_no_harm(database) -> None:
    with (
        contextlib.closing(wake.WakeSocket(database)) as mine,
        contextlib.closing(wake.WakeSocket(database)) as other,
    ):
        assert mine.address is not None
        for datagram in (b"?\xff", b"?a\0b\0c\0d\0e\0f", b"\xff", b"7"):
            other.send(datagram, mine.address)
        queues, asked = mine.receive()
        assert queues == {wake.ANYTHING, 7}
        assert questions.decoded(asked) == []


class MacSocket(socket.socket):
    """Has the small default buffers of macOS, and reports a full one as macOS does."""

    def __init__(self, *arguments) -> None:
        super().__init__(*arguments)
        self.sizes = {socket.SO_SNDBUF: 2048, socket.SO_RCVBUF: 4096}
        self.refusals = 0

    def setsockopt(self, level, option, value) -> None:
        self.sizes[option] = value

    def sendto(self, data, address) -> int:
        if len(data) > self.sizes[socket.SO_SNDBUF]:
            raise OSError(errno.EMSGSIZE, "Message too long")
        if self.refusals:
            self.refusals -= 1
            raise OSError(errno.ENOBUFS, "No buffer space available")
        return super().sendto(data, address)


@pytest.mark.parametrize("refusals", [0, 3], ids=["with room", "while the asker has no room"])
def test_large_reports_arrive_on_macos(database: str, refusals: int, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(socket, "socket", MacSocket)
    monkeypatch.setattr(questions, "SEND_TIMEOUT", TIMEOUT)
    reports = [ConsumerReport("c" * 40_000, queue, 1.0, 1, None, 0.0, 0, 0, None, None) for queue in ("one", "two")]
    with (
        contextlib.closing(wake.WakeSocket(database)) as asker,
        contextlib.closing(wake.WakeSocket(database)) as consumer,
    ):
        consumer.socket.refusals = refusals
        questions.answer(consumer, asker.address, None, SimpleNamespace(on_question=lambda question: reports))
        datagrams = [asker.socket.recv(questions.MAX_RECEIVE_SIZE) for _ in reports]
    assert [msgspec.json.decode(each, type=ConsumerReport) for each in datagrams] == reports
    assert asker.socket.sizes[socket.SO_RCVBUF] > sum(map(len, datagrams))
