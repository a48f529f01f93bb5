"""The maintenance page's responses can be told from server errors."""

import os
import subprocess
import sys

from prometheus_client.multiprocess import MultiProcessCollector

COUNT = "from manor.ingress.metrics import count_requests; count_requests(0, in_maintenance={'shop/web'})"


def test_only_the_503s_of_a_service_in_maintenance_are_labelled(tmp_path):
    lines = b"shop/web 503 0.001\nshop/web 500 0.001\nshop/api 503 0.001\n"
    environment = os.environ | {"PROMETHEUS_MULTIPROC_DIR": str(tmp_path)}
    subprocess.run([sys.executable, "-c", COUNT], input=lines, env=environment, check=True)
    metrics = {metric.name: metric for metric in MultiProcessCollector(None, str(tmp_path)).collect()}
    series = [sample.labels for sample in metrics["manor_ingress_requests"].samples]
    found = {(labels["daemon"], labels["code"], labels.get("maintenance")) for labels in series}
    assert found == {("web", "503", "true"), ("web", "500", None), ("api", "503", None)}
