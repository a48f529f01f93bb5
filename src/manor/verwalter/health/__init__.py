"""Apply `manor.model.health` in the daemon, for `GET /v1/problems` and the `manor_problem` series."""
