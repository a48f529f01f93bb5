"""The PromQL engine: parser and vectorised evaluator.

It does no I/O: samples come from a `Source` and time is an argument. Start with `engine.py`.

A query is evaluated at all steps at once: a value is a matrix of series and steps with a presence mask. The series of a
node share their timestamps, so two binary searches find the windows of all of them. Sums use `reduceat`, because
running totals lose precision; sums that suffer cancellation are recomputed with compensation. Metric names are dropped
last, like Prometheus' delayed name removal, which its test files expect.

`promql-parser` parses the text. `syntax.py` converts the result to a tree of our own, because the library's tree
cannot be serialised safely and admits some invalid queries.

A small query runs on the event loop. Its cost is the number of numpy calls, not of samples, which is why that path
avoids reductions and broadcasts. `json_points.py` writes timestamps and integers without creating Python objects.
"""
