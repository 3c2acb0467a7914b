"""The command ``manage.py store_source_maps FOLDER``, which stores a build's source maps: see ``source_maps.py``."""

import argparse
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from django.core.management.base import BaseCommand, CommandError

from postroom.processors.errors.source_maps import store


class Command(BaseCommand):
    help = (
        "Stores the source maps of the scripts in a folder, so that the errors of browsers show your own code. It "
        "writes an id into each script, so run it after the build and before collectstatic."
    )

    def add_arguments(self, parser: argparse.ArgumentParser) -> None:
        parser.add_argument("folder", type=Path, help="where the built files are, such as dist")

    def handle(self, *args: Any, folder: Path, **options: Any) -> None:
        if find_spec("ecma426") is None:
            raise CommandError("reading source maps needs ecma426: pip install 'postroom[errors]'")
        scripts = [script for script in sorted(folder.rglob("*.*js")) if _source_map_path(script).exists()]
        if not scripts:
            raise CommandError(
                f"there is no script with a source map in {folder}: have your bundler write .js.map files"
            )
        for script in scripts:
            try:
                store(script, _source_map_path(script))
            except ValueError as error:
                raise CommandError(f"{_source_map_path(script)} is not a source map: {error}") from error
            self.stdout.write(f"stored the source map of {script}")


def _source_map_path(script: Path) -> Path:
    return script.with_name(f"{script.name}.map")
