"""vagga builds container images and runs commands in them, rootless.

    entry.py       the `vagga` command
    builder_choice.py  Docker, buildah or a node
    cli/           command dispatch and built-in commands
    run/           launch plans for commands; `!Supervise`
    build/         cache keys, the builder, export, garbage collection
    project/       the schema and loader of vagga.yaml
    steps/         build steps
    inputs/        project files, downloads, archives
    image_store/   images and the build cache on disk
    warm_start/    runs a command from its cached plan

An image is a plain directory, and vagga does not know where it is deployed. Start with `cli/main.py`.
"""
