"""File formats as frozen structs: the four kinds of config, container records, status.json and logs.

Other tools use them through `lithos.process_config`.
"""
