"""Released functions of `manor.cli`."""
