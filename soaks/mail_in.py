"""Answers as people's mail programs write them, and thousands of damaged ones.

Held if the text of each answer is exactly what its author wrote, and if each damaged mail is refused or read, 20 of
them within a second of computing time. The long form also has mails of 10 MB, each within a second.
"""

import json
import subprocess
import sys

from testbed.result import Result
from testbed.scene import ROOT


def run(short: bool = False) -> Result:
    """20,000 damaged mails; 300 in the short form."""
    result = Result("mail-in")
    command = [
        sys.executable,
        "-c",
        "from soaks.apps.inbound import main; main()",
        str(300 if short else 20_000),
    ]
    done = subprocess.run(command, cwd=ROOT, stdout=subprocess.PIPE, text=True)
    result.at_most("crashes", float(done.returncode != 0), 0)
    if done.returncode == 0:
        figures = json.loads(done.stdout)
        result.note(refused=figures["refused"], wrong=figures["wrong"])
        result.at_least("mails", figures["mails"], 200)
        result.at_most("wrong_texts", len(figures["wrong"]), 0)
        result.at_most("lost", figures["lost"], 0)
        result.at_most("slowest", figures["slowest"], 1)
    return result
