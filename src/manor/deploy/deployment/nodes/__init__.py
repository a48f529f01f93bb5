"""What a drain or a reboot means for the deployed services."""
