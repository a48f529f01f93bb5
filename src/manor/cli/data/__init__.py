"""Commands for volumes, backups and replicated storage."""
