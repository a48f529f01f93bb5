"""The image store and build cache on disk: images, layers, volumes and their locks.

Liveness is tracked with file locks, because PIDs are reused. Garbage collection takes the lock of an image or layer
without waiting and renames it before deleting anything. A process that acquires a lock checks that the directory still
exists.
"""
