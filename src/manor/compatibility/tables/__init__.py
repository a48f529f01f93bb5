"""One table of changes for each package of manor, named after it."""
