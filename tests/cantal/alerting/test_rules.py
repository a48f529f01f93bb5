"""Rule files, templates and recorded series. `promtool` is the reference."""

import json
import subprocess

import numpy as np
import pytest

from manor.cantal.agent_config import read_directory
from manor.cantal.alerting.alerts import Alert, advance
from manor.cantal.alerting.recorded import rewrite, stored_labels
from manor.cantal.alerting.rules import builtin_groups
from manor.cantal.alerting.templates import Template
from manor.cantal.promql.engine import Evaluation, Steps
from manor.cantal.promql.syntax import parse
from manor.cantal.store.series import labels_of
from manor.model.health.usage import QUERIES
from tests.cantal.fanout.cluster_of_stores import filled
from tests.cantal.sources.test_containers import put


def group(rule):
    return f"groups:\n- name: g\n  rules:\n  - {{{rule}}}\n"


FILES = [
    "",
    "groups:\n",
    "groups: [{name: a}, {name: a}]",
    "groups: [{name: ''}]",
    "groups: [{name: a, interval: 1h30m, limit: 3, rules: [&r {alert: A, expr: up}, {<<: *r, alert: B}]}]",
    "\ufeff" + group("alert: A, expr: up").replace("\n", "\r\n"),
    group("alert: A b, expr: 1, for: 0, keep_firing_for: 5m, labels: {n: 1, page: true}"),
    group("alert: A, expr: up, labels: {_a: b, empty: ''}, annotations: null"),
    group("alert: A, expr: up, labels: {empty: }"),
    group("record: 'a:b', expr: up, labels: {a: '{{'}"),
    group("alert: A"),
    group("expr: up"),
    group("alert: A, record: a, expr: up"),
    group("record: a b, expr: up"),
    group("record: a, expr: up, for: 1m"),
    group("alert: A, expr: 'sum('"),
    *(
        group(f"alert: A, expr: up, {more}")
        for more in ("for: 5", "for: 1.5m", "fro: 1m", "labels: {a-b: c}", "labels: {__name__: c}")
    ),
    *(
        group(f"alert: A, expr: up, annotations: {{a: '{text}'}}")
        for text in ("{{ $value", "{{ $x }}", "{{ nope 1 }}", "{{ if 1 }}", "{{ end }}", "{{ }}", "{{ (1 }}")
    ),
]
TEMPLATES = [
    "{{ $value }} {{ .Value }} {{ $labels }} {{ $labels.none }}|{{ .Labels.host }} {{ $.Labels.host | toUpper }}",
    '{{ printf "%.2f %5s %q %d%% %v %g" $value "a" "b" 3 $value $value }} {{ print 1 2 "a" 3 }}',
    *(f"{{{{ $value | humanize{name} }}}}" for name in ("", "1024", "Duration", "Percentage")),
    "{{ humanizeTimestamp 1700000000.5 }} {{ humanizeTimestamp 1700000000 }}",
    "a {{- /* x */ -}} b {{ if gt $value 100.0 }}big{{ else if eq $value 0.0 1.0 }}few{{ else }}other{{ end }}",
    "{{ range $k, $v := $labels }}{{ $k }}={{ . }},{{ end }}{{ with $labels.none }}x{{ else }}y{{ end }}",
    '{{ $x := 1 }}{{ if true }}{{ $x = 2 }}{{ end }}{{ $x }} {{ or $labels.none "}}" }} {{ and 1 (not 1) }}',
    "{{ $labels.host | stripPort | title }} {{ stripDomain $labels.host }} {{ urlquery $labels.host }}",
    '{{ reReplaceAll "(.*)" "<$1>" "ab" }} {{ reReplaceAll `\\d` "" $labels.host }} {{ match "^db" $labels.host }}',
    '{{ query "vector(7)" | first | value }} {{ (index (query "vector(7)") 0).Value }} {{ len $labels }}',
]


@pytest.mark.system
@pytest.mark.parametrize("text", FILES)
def test_validation_agrees_with_promtool(tmp_path, text):
    put(file := tmp_path / "rules/a.yml", text)
    reference = subprocess.run(["promtool", "check", "rules", file], capture_output=True, text=True)
    problems = read_directory(tmp_path).problems
    assert bool(problems) == bool(reference.returncode), (problems, reference.stderr)
    assert all(problem.startswith((f"{file}:1:", f"{file}:4:")) for problem in problems)


@pytest.mark.system
@pytest.mark.parametrize("value", ["0", "0.00001234", "-75.5", "999999", "86461", "1234567890", "Inf"])
def test_templates_expand_as_in_prometheus(tmp_path, value):
    texts, labels = {f"t{n}": text for n, text in enumerate(TEMPLATES)}, {"host": "db1.example.org:80"}
    data = {"Labels": labels | {"__name__": "m"}, "Value": float(value), "ExternalLabels": {}, "ExternalURL": ""}
    ours = {name: Template(text).expand(data, lambda _: [{"Labels": {}, "Value": 7.0}]) for name, text in texts.items()}
    rules = {"groups": [{"name": "g", "rules": [{"alert": "A", "expr": "m", "annotations": texts}]}]}
    test = {
        "interval": "1m",
        "input_series": [{"series": 'm{host="db1.example.org:80"}', "values": value}],
        "alert_rule_test": [{"alertname": "A", "exp_alerts": [{"exp_labels": labels, "exp_annotations": ours}]}],
    }
    put(tmp_path / "rules.yml", json.dumps(rules))
    put(tmp_path / "test.yml", json.dumps({"rule_files": ["rules.yml"], "tests": [test]}))
    result = subprocess.run(["promtool", "test", "rules", tmp_path / "test.yml"], capture_output=True, text=True)
    assert result.returncode == 0, result.stdout + result.stderr


def test_label_values_stay_text_and_errors_do_not_lose_the_alert():
    data = {"Labels": {"a": "{{ $value }}"}, "Value": 1.0, "ExternalLabels": {}, "ExternalURL": ""}
    assert Template("{{ $labels.a }}{{ $labels.__class__ }}").expand(data, list) == "{{ $value }}"
    assert Template("{{ humanize $labels.a }}").expand(data, list).startswith("<error expanding template: ")


def test_history_warning_and_a_bad_edit_keeps_the_old_rules(tmp_path):
    put(file := tmp_path / "rules/a.yaml", group("alert: A, expr: 'max_over_time(rate(a[30m] offset 1m)[30m:])'"))
    before = read_directory(tmp_path)
    assert before.warnings[0].startswith(f"warning: {file}:4:22: `A` needs 1h 1min of history, but 1h is kept")
    assert read_directory(tmp_path, keep_history_ms=7_200_000).warnings == ()
    put(file, "groups: 1")
    assert read_directory(tmp_path, before).rules == before.rules


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("receivers: [{}]", "exactly one of"),
        ("receivers: [{webhook: 'http://a:hunter2@b/'}]", "invalid URL"),
        ("receivers: [{apprise: hunter2}]", "invalid Apprise URL"),
        ("disable-rules: [Nope]", "choose from NodeDown"),
    ],
)
def test_invalid_alerts_yaml(tmp_path, text, expected):
    put(tmp_path / "alerts.yaml", text)
    (problem,) = read_directory(tmp_path).problems
    assert expected in problem
    assert "hunter2" not in problem


def evaluate(series, expression):
    store = filled(list(series), np.array(list(series.values()), float), [1000, 60_000])
    vector = Evaluation(store.view(), Steps(60_000, 60_000), subquery_step_ms=1000).answer(expression).value
    return dict(zip(vector.labels, vector.values[:, 0].tolist(), strict=True))


@pytest.mark.parametrize(
    "query",
    [
        "r", 'r{instance="a"}', 'r{instance=""}', "sum(r)", "delta(r[2m])", "last_over_time(r[2m])", "timestamp(r)",
        "absent(r)", 'absent(r{instance="a"})', 'absent_over_time(r{instance="z"}[1m])', "max_over_time(r[2m:1m])",
    ],
)  # fmt: skip
def test_recorded_series_behave_as_if_stored_with_their_own_labels(query):
    results, collected = [({"instance": "a"}, [1, 2]), ({"job": "j"}, [3, 5])], {labels_of("r", instance="c"): [7, 8]}
    stored = {
        labels_of("r", dict(stored_labels("r", labels)), instance=leader): values
        for labels, values in results
        for leader in ("old", "new")
    }
    plain = {labels_of("r", labels): values for labels, values in results}
    assert evaluate(stored | collected, rewrite(parse(query), {"r"})) == evaluate(plain | collected, parse(query))


HEALTHY = {
    "up": 1, "manor_problem": 0, "node_filesystem_avail_bytes": 20, "node_filesystem_size_bytes": 100,
    "node_filesystem_readonly": 0, "node_filesystem_files": 100, "node_filesystem_files_free": 50, "node_md_disks": 2,
    "node_md_disks_required": 2, "node_memory_MemAvailable_bytes": 50, "node_memory_MemTotal_bytes": 100,
    "node_timex_sync_status": 1, "node_timex_maxerror_seconds": 16, "node_filesystem_free_bytes": 20,
}  # fmt: skip


@pytest.mark.parametrize(
    ("metric", "values", "expected"),
    [
        ("node_filesystem_readonly", [1, 1], []),
        ("node_filesystem_readonly", [0, 1], ["DiskReadOnly"]),
        ("node_filesystem_forced_readonly", [1, 1], ["DiskReadOnly"]),
        ("node_filesystem_avail_bytes", [4, 4], ["DiskAlmostFull"]),
        ("node_filesystem_avail_bytes", [21, 20], ["DiskFillingUp"]),
        ("node_filesystem_files_free", [1, 1], ["DiskOutOfInodes"]),
        ("node_md_disks", [1, 1], ["RaidDegraded"]),
        ("node_memory_MemAvailable_bytes", [1, 1], ["MemoryLow"]),
        ("node_timex_sync_status", [0, 0], ["ClockNotSynchronised"]),
        ("up", [0, 0], ["TargetDown"]),
        ("manor_problem", [1, 1], ["ManorProblem"]),
        ("cantal_peer_down", [1, 1], ["NodeDown"]),
    ],
)
def test_builtin_rules(metric, values, expected):
    samples = {name: [value, value] for name, value in HEALTHY.items()} | {metric: values}
    series = {labels_of(name, state="active" * (name == "node_md_disks")): pair for name, pair in samples.items()}
    assert [
        rule.name for one in builtin_groups() for rule in one.rules if evaluate(series, parse(rule.expr))
    ] == expected


def test_a_problem_does_not_resolve_while_the_leader_changes():
    (rule,) = (rule for one in builtin_groups() for rule in one.rules if rule.name == "ManorProblem")
    alerts, firing = {}, []
    for now in range(0, 400, 5):
        is_published = now < 100 or 130 <= now < 200
        alerts = advance(rule, alerts, [Alert(labels_of("a"), now)] * is_published, now, lambda _: False)
        firing += [now for alert in alerts.values() if alert.state == "firing"]
    assert firing == list(range(60, 260, 5))


@pytest.mark.parametrize(
    ("available", "used_share", "alerts"), [(30, 0.25, []), (1, 0.975, ["DiskAlmostFull", "DiskFillingUp"])]
)
def test_reserved_blocks_do_not_count_as_used(available, used_share, alerts):
    reserved = 960
    series = {
        labels_of("node_filesystem_size_bytes"): [1000, 1000],
        labels_of("node_filesystem_free_bytes"): [reserved + available + 1, reserved + available],
        labels_of("node_filesystem_avail_bytes"): [available + 1, available],
        labels_of("node_filesystem_readonly"): [0, 0],
    }
    rules = [rule for builtin in builtin_groups() for rule in builtin.rules]
    assert [rule.name for rule in rules if evaluate(series, parse(rule.expr))] == alerts
    assert list(evaluate(series, parse(QUERIES["disk"])).values()) == [used_share]
