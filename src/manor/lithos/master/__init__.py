"""The master: what it sets up, the loop that performs what the supervisor asks for, and what it publishes.

Read `lifecycle.py` first, then `loop.py`.
"""
