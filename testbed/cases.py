"""The command line that the soaks and the benchmarks have in common."""

import argparse
from collections.abc import Mapping, Sequence
from types import ModuleType
from typing import Any

from testbed import postgres

BROKERS = ("sqlite", "rabbitmq", "postgresql")


class CaseParser(argparse.ArgumentParser):
    """Parses the choice of a case and a broker. ``cases`` maps the name of each case to its description."""

    def __init__(self, package: str, cases: Mapping[str, str]) -> None:
        super().__init__(prog=f"python -m {package}", description="Runs a case, or lists the cases.")
        self._cases = cases
        self.add_argument("case", nargs="?")
        self.add_argument("--broker", choices=BROKERS)
        self.add_argument("--row", help="only this part of a case that has rows")
        self.add_argument("--short", action="store_true", help="a short form, as tests run it")

    def parse_case(self) -> argparse.Namespace:
        """Returns the arguments. If they name no case, it lists the cases and exits."""
        args = self.parse_args()
        if args.case is None:
            for name, description in self._cases.items():
                print(f"{name:20} {description}")
            self.exit()
        if args.case not in self._cases:
            self.error(f"there is no case {args.case!r}; choose from {', '.join(self._cases)}")
        return args

    def runs(self, args: argparse.Namespace, module: ModuleType, brokers: Sequence[str]) -> list[dict[str, Any]]:
        """Returns the arguments of each call of ``module.run``: one call for each chosen broker."""
        common_options: dict[str, Any] = {"short": args.short}
        if args.row is not None:
            if args.row not in getattr(module, "ROWS", {}):
                self.error(f"the case {args.case} has no row {args.row!r}")
            common_options["row"] = args.row
        if args.broker is not None:
            if args.broker not in brokers:
                self.error(f"the case {args.case} does not run on {args.broker}")
            return [{**common_options, "broker": args.broker}]
        installed_brokers = [broker for broker in brokers if broker != "postgresql" or postgres.installed()]
        return [{**common_options, "broker": broker} for broker in installed_brokers] or [common_options]
