"""Reads the stores of a stage."""

import re


def stored_bytes(stage, request):
    """Yields everything that the broker and the application's database have on disk."""
    folders = [stage.folder]
    if stage.url.startswith("amqp"):
        folders.append(request.getfixturevalue("rabbit_node").folder)
    elif stage.url.startswith("postgres"):
        dump = request.getfixturevalue("postgres_server").dump(stage.url.partition("?")[0].rpartition("/")[2])
        yield dump
        yield from (bytes.fromhex(found.decode()) for found in re.findall(rb"\\x((?:[0-9a-f]{2})+)", dump))
    for folder in folders:
        for path in folder.rglob("*"):
            if path.is_file():
                yield path.read_bytes()
