"""What a program leaves out at its start is still there for code that needs it."""

import subprocess
import sys


def output_of(program):
    return subprocess.check_output([sys.executable, "-c", f"if True:{program}"], text=True).split()


def test_metrics_work_before_the_library_loads_its_http_server():
    program = """
        import sys
        from manor.host.kernel.prometheus import Counter
        Counter("orders", "Orders.").inc(7)
        print("http.server" in sys.modules)
        import prometheus_client
        print(b"orders_total 7.0" in prometheus_client.generate_latest(), prometheus_client.Counter is Counter)
    """
    assert output_of(program) == ["False", "True", "True"]


def test_an_optional_dependency_can_be_imported_later_and_then_stays():
    program = """
        import sys
        from manor.host.kernel.startup import import_without
        import_without("asyncio", "ssl")
        print("ssl" in sys.modules)
        import ssl
        import_without("http.client", "ssl")
        print(sys.modules["ssl"] is ssl)
    """
    assert output_of(program) == ["False", "True"]


def test_a_quick_exit_keeps_the_status_the_output_the_threads_and_the_handlers():
    program = """if True:
        import atexit, threading
        from manor.host.kernel.startup import QuickExit
        quick_exit = QuickExit()
        atexit.register(print, "handler")
        threading.Thread(target=lambda: (threading.main_thread().join(), print("thread"))).start()
        quick_exit.status = 7
    """
    done = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True)
    assert (done.returncode, done.stdout.split()) == (7, ["thread", "handler"])
