"""Deploying a project: compile, build, assemble and deliver a release, then follow its rollout or roll it back."""
