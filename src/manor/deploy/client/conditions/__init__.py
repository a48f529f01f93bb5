"""What commands wait for. A condition maps a snapshot to `Done`, `Waiting` or `Failed`, and reads no clock."""
