"""The room for the page cache is the least that the machine and the process's cgroups leave."""

import pytest

from madkv.system.memory import cache_bytes_max

V2 = {"memory.current": 700, "memory.stat": "anon 200\nactive_file 300\ninactive_file 100\nshmem 100"}
V1 = {"memory.usage_in_bytes": 700, "memory.stat": "active_file 0\ntotal_active_file 300\ntotal_inactive_file 100"}


@pytest.mark.parametrize(
    ("membership", "directory", "files", "expected"),
    [
        ("0::/", "", V2 | {"memory.max": "max"}, 10_240),
        ("0::/", "", V2 | {"memory.max": 1000}, 700),
        ("0::/system.slice/madkv.service", "system.slice", V2 | {"memory.max": 1000}, 700),
        ("0::/a:b", "a:b", V2 | {"memory.max": "max", "memory.high": 900}, 600),
        ("4:memory:/docker/id\n1:cpu:/\n0::/", "memory", V1 | {"memory.limit_in_bytes": 1000}, 700),
        ("4:memory:/a", "memory/a", V1 | {"memory.limit_in_bytes": 2**63 - 4096}, 10_240),
    ],
)
def test_the_tightest_limit_counts(tmp_path, membership, directory, files, expected):
    texts = {"proc/meminfo": "MemTotal: 99 kB\nMemAvailable: 10 kB", "proc/self/cgroup": membership}
    for name, text in (texts | {f"sys/fs/cgroup/{directory}/{name}": text for name, text in files.items()}).items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(f"{text}\n")
    assert cache_bytes_max(tmp_path) == expected


def test_a_system_without_proc_gets_an_estimate(tmp_path):
    assert 0 < cache_bytes_max() <= 2 * cache_bytes_max(tmp_path)
