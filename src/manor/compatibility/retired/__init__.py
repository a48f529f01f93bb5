"""Released code that manor itself no longer uses. The tables refer to it by name."""
