"""The PromQL engine: parser and vectorised evaluator.

It does no I/O: samples come from a `Source` and time is an argument. Start with `engine.py`.
"""
