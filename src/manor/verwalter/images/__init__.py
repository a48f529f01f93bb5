"""Distribution of images and releases between nodes."""
