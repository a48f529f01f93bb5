"""What an update waits for, and what becomes of a bad release. No I/O."""
