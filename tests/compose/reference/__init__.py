"""Compare what containers observe under manor with a recording from a real Docker engine."""
