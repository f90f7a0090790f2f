"""Report generation: log parsing, missing results and the files written."""

import re
from collections.abc import Callable
from pathlib import Path

import pytest
from matplotlib.colors import to_hex
from matplotlib.image import imread

from tools.bench import report
from tools.bench.noise import spread_of
from tools.bench.plots import compose
from tools.bench.projects import PROJECTS, Configuration, Result, read_result
from tools.bench.results import Latency, Phase, format_results
from tools.bench.setups import UNKNOWN
from tools.bench.trends import trend
from tools.common.checkout import ROOT
from tools.course.facts import format_facts

pytestmark = pytest.mark.slow

P1 = PROJECTS["p1"]


def phases(throughput: float, mean_us: float, *kinds: str) -> dict[str, Phase]:
    each = Latency(1000, mean_us, round(mean_us / 2), round(mean_us * 9), round(mean_us * 3))
    loaded = {"INSERT": Latency(500, 100.0, 50, 900, 300)}
    return {"Load": Phase(50, 10_000.0, loaded), "Run": Phase(1000, throughput, dict.fromkeys(kinds, each))}


def write_log(configuration: Configuration, logs: Path) -> None:
    """Write a complete log in the tools' format."""
    log = configuration.log(logs)
    log.parent.mkdir(parents=True, exist_ok=True)
    if configuration.kind == "testcase":
        log.write_text("".join(f"step {step}\n" for step in range(100)) + "Testcase: PASSED\n")
    elif configuration.kind == "fuzz":
        log.write_text("3 clients\nFuzz testing result: PASSED\n")
    else:
        clients, workload, *_ = configuration.arguments
        kinds = ("INSERT", "SCAN") if workload == "e" else ("READ", "UPDATE")
        rate = min(8000.0, 3000.0 * int(clients))
        log.write_text(format_results(phases(rate, int(clients) / rate * 1e6, *kinds)) + "\n")


@pytest.fixture(scope="module")
def logs(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """All logs of project 1."""
    directory = tmp_path_factory.mktemp("logs")
    for configuration in P1.configurations:
        write_log(configuration, directory)
    return directory


def copy_logs(logs: Path, target: Path, *names: str) -> Path:
    """Copy only the named logs to `target`."""
    for name in names:
        configuration = P1.configuration(name)
        configuration.log(target).parent.mkdir(parents=True, exist_ok=True)
        configuration.log(target).write_bytes(configuration.log(logs).read_bytes())
    return target


# --- log parsing ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("name", "text", "passed"),
    [
        ("test1", "Testcase 1: PASSED\n", True),
        ("test1", "a value was wrong\nTestcase 1: FAILED\n\n", False),
        ("test1", "expects PASSED later\nstep 1\n", None),
        ("test1", "", None),
        ("fuzz-3-yes", "Fuzz testing result: PASSED\nchecked 100 operations\n", True),
        ("fuzz-3-yes", "Fuzz testing result: FAILED\nstretch\n", False),
        ("fuzz-3-yes", "5,000 operations\n", None),
        ("bench-1-a", "Benchmarking results:\n[Load]    2345 ms\n", None),
    ],
)
def test_a_log_is_complete_only_with_a_verdict(tmp_path: Path, name: str, text: str, passed: bool | None) -> None:
    configuration = P1.configuration(name)
    log = configuration.log(tmp_path)
    log.parent.mkdir()
    log.write_text(text)
    result = read_result(configuration, tmp_path)
    assert (result.passed if result else None) == passed


DECORATIONS: dict[str, Callable[[str], str]] = {
    "colours": lambda line: re.sub(r"(\[?\w+\]?)", "\x1b[1;32m\\1\x1b[0m", line) + "\x1b(B\x1b[m\n",
    "CRLF": lambda line: line + "\r\n",
    "a time stamp": lambda line: f"2026-01-02T03:04:05.678Z  INFO runner: {line}\n",
    "the name of a process": lambda line: f"[bench] | {line}  \n",
    "progress on a terminal": lambda line: f"\r10 of 20 calls: PASSED\x1b[K\r\x1b[K{line}\n",
    "a byte-order mark": lambda line: ("\ufeff" if line.startswith("#") else "") + line + "\n",
}


@pytest.mark.parametrize("decorate", DECORATIONS.values(), ids=DECORATIONS)
def test_log_parsing_ignores_terminal_codes_and_logger_prefixes(decorate: Callable[[str], str], tmp_path: Path) -> None:
    for name in ("test1", "fuzz-3-yes", "bench-1-a"):
        configuration = P1.configuration(name)
        write_log(configuration, tmp_path)
        plain = read_result(configuration, tmp_path)
        log = configuration.log(tmp_path)
        lines = [f"# MadKV 1.0, revision abc, checkout {tmp_path}", *log.read_text().splitlines()]
        log.write_bytes("".join(map(decorate, lines)).encode())
        result = read_result(configuration, tmp_path)
        assert plain is not None and result is not None, name
        assert (result.passed, result.phases, result.revision) == (True, plain.phases, "abc")
        assert not re.search(r"[\x1b\r\ufeff]|10 of 20", result.text)


# --- the command ------------------------------------------------------------------------------------------------------


def test_missing_results_are_listed_with_their_command_and_nothing_is_written(
    logs: Path, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    here = copy_logs(logs, tmp_path / "logs", "test1", "bench-10-a")
    out = tmp_path / "out"
    assert report.main(["p1", "--logs", str(here), "--out", str(out)]) == 1
    captured = capsys.readouterr()
    assert len(re.findall("MISSING", captured.out)) == len(P1.configurations) - 2
    assert re.search(r"there +\./justw p1::bench 10 a +\S+/bench-10-a.log", captured.out)
    assert re.search(r"MISSING +\./justw p1::fuzz 3 yes ", captured.out)
    assert "`./justw p1::all`" in captured.err
    assert not out.exists()


def test_the_p1_report_has_all_sections_and_plots(logs: Path, tmp_path: Path) -> None:
    prose_before = {path: path.read_bytes() for path in (ROOT / "tools" / "bench" / "prose").iterdir()}
    out = tmp_path / "out"
    for _ in range(2):  # a second run replaces the report
        assert report.main(["p1", "--logs", str(logs), "--out", str(out)]) == 0
    text = (out / "proj1.md").read_text()
    assert "<!--" not in text
    assert "o result yet" not in text
    for heading in ("Design", "Protocol", "Errors and time-outs", "Testcase 5", "Fuzz testing", "Machine and topology"):
        assert re.search(rf"^##+ {heading}", text, re.MULTILINE)
    images = re.findall(r"^!\[.+\]\((.+)\)$", text, re.MULTILINE)
    assert images == [f"plots-p1/{figure.name}.png" for figure in P1.figures]
    for image in images:
        height, width, _ = imread(out / image).shape
        assert width >= 1200
        assert height >= 600
    assert {path.name for path in out.iterdir()} == {"proj1.md", "plots-p1"}
    assert {f"plots-p1/{path.name}" for path in (out / "plots-p1").iterdir()} == set(images)
    assert {path: path.read_bytes() for path in (ROOT / "tools" / "bench" / "prose").iterdir()} == prose_before


@pytest.mark.parametrize("module", ["p2", "p3"])
def test_cluster_reports_have_all_verdicts_and_plots(module: str, tmp_path: Path) -> None:
    project = PROJECTS[module]
    for configuration in project.configurations:
        write_log(configuration, tmp_path / "logs")
    out = tmp_path / "out"
    assert report.main([module, "--logs", str(tmp_path / "logs"), "--out", str(out)]) == 0
    text = (out / f"proj{project.number}.md").read_text()
    assert "madkv:" not in text and "has no log" not in text
    plots_made = {path.name for path in (out / f"plots-{module}").iterdir()}
    assert plots_made == {f"{figure.name}.png" for figure in project.figures}
    for configuration in project.configurations:
        if configuration.kind == "testcase":
            assert "Testcase: PASSED" in text
        elif configuration.kind == "fuzz":
            assert f"{configuration.name}.log | {UNKNOWN} | PASSED |" in text


# --- plots and trends -------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("module", PROJECTS)
def test_a_configuration_has_a_colour_of_its_own_in_all_plots(module, tmp_path):
    project = PROJECTS[module]
    for configuration in project.configurations:
        write_log(configuration, tmp_path)
    drawn = set()
    for figure in project.figures:
        labels = {series.label for series in figure.series}
        for axes in compose(figure, project.results(tmp_path)).axes:
            bars = [each for each in axes.containers if not each.get_label().startswith("_")]
            drawn |= {(each.get_label(), to_hex(each[0].get_edgecolor())) for each in bars}
            drawn |= {(text.get_text(), to_hex(text.get_color())) for text in axes.texts if text.get_text() in labels}
    assert len(drawn) == len({label for label, _ in drawn}) == len({colour for _, colour in drawn}) >= 3


def repeated(*rates):
    """Return the result of a benchmark whose repeats had these rates. The first is the one that was kept."""
    repeats = [Result("", True, phases(rate, 1e6 / rate, "READ")) for rate in rates]
    return Result(format_facts(spread_of(repeats)) + "\n", True, repeats[0].phases)


@pytest.mark.parametrize(
    ("results", "said"),
    [
        ([(1000,), (1050,), (990,), (1080,)], "one client; more clients do not clearly raise it."),
        ([(1000,), (1300, 900), (1250,), (950,)], "one client; more clients do not clearly raise it."),
        (
            [(1000,), (3000,), (3200,), (2950,)],
            "3,000 (3.0 times as many) with 10; more clients do not clearly raise it.",
        ),
        ([(1000,), (3000,), (2900,), (2000,)], "raise it, and with 30 it falls to 2,000."),
        ([(1000,), (1090,), (1095,), (1200,)], "rising to 1,200 (1.2 times as many) with 30."),
    ],
)
def test_a_change_of_throughput_within_the_noise_is_no_trend(results, said):
    runs = {f"bench-{clients}-a-1": repeated(*rates) for clients, rates in zip((1, 10, 20, 30), results, strict=True)}
    assert trend(PROJECTS["p3"].figure("throughput-clients"), runs).splitlines()[0].endswith(said)


def test_sizes_are_compared_only_beyond_the_spread_of_repeats():
    rates = {"a-1": (1000, 700), "a-3": (800,), "b-1": (1000,), "b-3": (1200,), "c-1": (1000,), "c-3": (500,)}
    runs = {f"bench-10-{name}": repeated(*each) for name, each in rates.items()}
    text = trend(PROJECTS["p3"].figure("ten-clients"), runs)
    assert "relative to 1 replica: lower on C (0.50); within the noise on A and B." in text
    assert "Differences of up to 30 % are taken for noise" in text


def test_no_workload_is_called_the_fastest_by_a_margin_within_the_noise():
    runs = {f"bench-1-{name}": repeated(rate) for name, rate in zip("abce", (1000, 2000, 2050, 980), strict=True)}
    text = trend(P1.figure("one-client"), runs)
    assert "highest on B and C," in text and "lowest on A and E," in text


# --- statements about runs --------------------------------------------------------------------------------------------


def report_of(directory, module, heads):
    """Return the report of the named logs, each of which begins with the given lines."""
    for name, head in heads.items():
        configuration = PROJECTS[module].configuration(name)
        write_log(configuration, directory)
        log = configuration.log(directory)
        log.write_text(f"{head}\n{log.read_text()}")
    assert report.main([module, "partial=yes", "--logs", str(directory), "--out", str(directory)]) == 0
    return (directory / f"proj{module[1]}.md").read_text()


@pytest.mark.parametrize("module", ["p2", "p3"])
def test_a_report_needs_no_testcases_and_leaves_open_what_the_logs_lack(module, tmp_path):
    for configuration in PROJECTS[module].configurations:
        if configuration.kind != "testcase":
            write_log(configuration, tmp_path)
    assert report.main([module, "--logs", str(tmp_path), "--out", str(tmp_path)]) == 0
    text = (tmp_path / f"proj{module[1]}.md").read_text()
    for fact in ("command", "hosts", "driver's machine", "partitions", "replicas", "records", "empty at the start"):
        assert f"| {fact} | {UNKNOWN} |" in text
    assert "test1 has no log" in text and "fuzz-5-yes, the log shows no injected crash" in text


def test_the_logs_of_an_earlier_version_give_their_sizes_and_kills(tmp_path):
    heads = {
        "bench-1-a-5": "# YCSB workload a: 1 client, 700 records, 90 operations each",
        "fuzz-5-yes": "  [  0.41 s, 380 calls completed] killed (SIGKILL): s0.3, s0.0",
    }
    text = report_of(tmp_path, "p3", heads)
    assert "| records | 700 |" in text and "| operations per client | 90 |" in text
    assert "no injected crash" not in text


def test_a_figure_warns_of_runs_that_are_misnamed_distorted_or_not_comparable(tmp_path):
    heads = {
        "bench-10-e-1": "# replicas: 1\n# TLS: no\n# pairs per scan: 254\n# WARNING: records of an earlier run",
        "bench-10-e-3": "# replicas: 3\n# TLS: yes",
        "bench-10-e-5": "# replicas: 3\n# TLS: yes",
    }
    text = report_of(tmp_path, "p3", heads)
    assert "in bench-10-e-5, the number of replicas was 3, but the log's name says 5, so the figures omit it." in text
    assert "in bench-10-e-1, records of an earlier run may distort" in text and "a scan returned 254 pairs" in text
    assert "mixes runs whose logs differ in: TLS. To repeat them all alike, run `./justw p" in text


def test_a_run_on_a_service_of_another_size_is_in_no_table_or_plot(tmp_path):
    text = report_of(tmp_path, "p2", {"bench-10-e-1": "# partitions: 3"})
    assert "the number of partitions was 3, but the log's name says 1, so the figures omit it." in text
    assert "| 1 server |" not in text and "1 server:" not in text
    assert not list(tmp_path.glob("plots-p2/*.png"))


def test_the_list_of_results_shows_the_command_that_made_a_log(tmp_path):
    report_of(tmp_path, "p2", {"fuzz-3-yes": "# command: ./justw p2::fuzz 3 yes"})
    listed = report.listing(PROJECTS["p2"], PROJECTS["p2"].results(tmp_path), tmp_path)
    assert re.search(r"there +\./justw p2::fuzz 3 yes +\S+/fuzz-3-yes.log", listed)


def test_a_logged_command_stays_text(tmp_path):
    text = report_of(tmp_path, "p1", {"fuzz-1-no": "# command: x | <b>"})
    assert "| x &#124; &#60;b&#62; | PASSED |" in text
