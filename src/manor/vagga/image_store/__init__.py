"""The image store and build cache on disk: images, layers, volumes and their locks."""
