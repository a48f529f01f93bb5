"""What happens to one slot. Each function changes it and returns actions; `supervisor.py` decides when."""
