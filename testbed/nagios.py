"""Configures a real Nagios in its own folder, and reads the states that it shows."""

import os
import re
from pathlib import Path

from testbed.waiting import eventually

MAIN_CONFIG = """
cfg_file={folder}/postroom.cfg
cfg_file={folder}/own.cfg
log_file={folder}/nagios.log
object_cache_file={folder}/objects.cache
precached_object_file={folder}/objects.precache
status_file={folder}/status.dat
state_retention_file={folder}/retention.dat
temp_file={folder}/nagios.tmp
temp_path={folder}
check_result_path={folder}/results
lock_file={folder}/nagios.lock
command_file={folder}/nagios.cmd
query_socket={folder}/nagios.qh
nagios_user={user}
nagios_group={user}
illegal_object_name_chars=`~!$%^&*|'"<>?,()=
illegal_macro_output_chars=`~$&|'"<>
interval_length=3
status_update_interval=1
check_external_commands=0
use_syslog=0
"""
BASE_OBJECTS = """
define timeperiod {
    timeperiod_name 24x7
    alias           always
    monday          00:00-24:00
    tuesday         00:00-24:00
    wednesday       00:00-24:00
    thursday        00:00-24:00
    friday          00:00-24:00
    saturday        00:00-24:00
    sunday          00:00-24:00
}
define command {
    command_name nobody
    command_line /bin/true
}
define contact {
    contact_name                  admin
    host_notifications_enabled    0
    service_notifications_enabled 0
    host_notification_period      24x7
    service_notification_period   24x7
    host_notification_commands    nobody
    service_notification_commands nobody
}
define contactgroup {
    contactgroup_name admins
    alias             admins
    members           admin
}
"""


def configure_nagios(definitions: str, folder: Path) -> Path:
    """Writes a configuration with these object definitions into the folder, and returns its main file."""
    (folder / "results").mkdir()
    (folder / "postroom.cfg").write_text(definitions)
    (folder / "own.cfg").write_text(BASE_OBJECTS)
    config = folder / "nagios.cfg"
    config.write_text(MAIN_CONFIG.format(folder=folder, user=os.environ.get("USER", "root")))
    return config


def wait_for_state(folder: Path, description: str, state: int) -> None:
    """Waits until the service with this description has the state, and shows the output of Postroom's check. Nagios's
    own output must go to ``folder/output``."""

    def read_service() -> str:
        status = (folder / "status.dat").read_text() if (folder / "status.dat").exists() else ""
        service = re.search(rf"service_description={description}\n.*?\n\t}}", status, re.DOTALL)
        return service[0] if service else ""

    def has_state() -> bool:
        service = read_service()
        return "has_been_checked=1" in service and f"current_state={state}" in service and "=POSTROOM " in service

    eventually(has_state, lambda: read_service() + (folder / "output").read_text())
