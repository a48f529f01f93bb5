"""Entry point of the `verwalter` daemon. Start reading here.

`command_line.py` reads flags and settings; `service.py` wires the components together and runs them. A change passes
through `election/` (who leads), `scheduler/` (what runs where) and `render/` (applying it on this node).
"""

from __future__ import annotations

import signal
import sys
from collections.abc import Sequence


def main(argv: Sequence[str] | None = None) -> int:
    # Before the slow imports: a reload during startup must not kill the daemon, which is about to read every file.
    # A handler rather than SIG_IGN, which child processes would inherit.
    signal.signal(signal.SIGHUP, lambda *_: None)
    from manor.config.errors import ConfigError, ManorError
    from manor.host.kernel.startup import preload_http_client
    from manor.host.kernel.threads import preload_msgspec_types
    from manor.verwalter.command_line import configure_logging, parse_arguments, read_options, refuse_insecure
    from manor.verwalter.settings import read_secrets

    arguments = parse_arguments(argv)
    configure_logging(arguments)
    try:
        if arguments.check:
            from manor.verwalter.config_check import check  # only --check needs it

            return check(arguments.config_dir, arguments.config)
        options = read_options(arguments)
        secrets = read_secrets(options)
        warning = refuse_insecure(options, secrets)
        if options.cantal_url.startswith("http:"):  # requests to peers bring their own TLS context
            preload_http_client()
        from manor.verwalter.service import run  # aiohttp takes its time: not for `--version` or a refusal

        preload_msgspec_types()
        return run(options, secrets, warning)
    except ManorError as error:
        for line in str(error).strip().splitlines():
            print(f"verwalter: {line}", file=sys.stderr)
        return 3 if isinstance(error, ConfigError) else error.exit_status


if __name__ == "__main__":
    sys.exit(main())
