"""What a container allows."""

import pytest

from postroom.base.system import container


@pytest.mark.parametrize(
    ("files", "available"),
    [
        ({}, 8_192_000),
        ({"pod/memory.max": "max", "pod/memory.current": "100"}, 8_192_000),
        ({"memory.max": "1000", "memory.current": "700", "memory.stat": "anon 500\ninactive_file 200"}, 500),
    ],
)
def test_available_memory_is_the_least_that_the_machine_and_the_control_groups_have_left(tmp_path, files, available):
    contents = {"proc/meminfo": "MemTotal: 9000 kB\nMemAvailable: 8000 kB", "proc/self/cgroup": "0::/pod"}
    contents |= {f"sys/fs/cgroup/{name}": text for name, text in files.items()}
    for name, text in contents.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    assert container.available_memory(tmp_path) == available


def test_a_system_without_proc_has_no_known_memory(tmp_path):
    assert container.available_memory(tmp_path) is None
