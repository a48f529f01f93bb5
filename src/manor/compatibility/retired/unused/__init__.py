"""Released names that manor no longer uses, by the package that had them."""
