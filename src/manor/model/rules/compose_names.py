"""Recognise a Compose service by its generated names. That needs no release, which a new leader may lack."""

from __future__ import annotations

from typing import Final

from manor.model.role_state import Setup

SERVICE_CONFIG: Final = "/config/service.yaml"  # in the image of every Compose service


def is_compose_service(role: str, name: str, setup: Setup) -> bool:
    return setup.config == SERVICE_CONFIG and setup.image.startswith(f"{role}-{name}.")
