"""Commands that inspect running services, or reach into them."""
