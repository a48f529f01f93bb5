import re


def scheduler(state):
    others = {role for parent in state.get("parents", []) for role in parent["roles"]} - {"site"}
    if others:  # a failed round leaves the last schedule in force
        raise ValueError(f"this would drop {min(others)}")
    newest = max(state["runtime"]["site"], key=lambda version: [int(part) for part in re.findall("[0-9]+", version)])
    release = state["runtime"]["site"][newest]["daemons"]["web"]
    web = {"image": release["image"], "config": release["config"], "instances": 1}
    hosts = [name for name, node in state["nodes"].items() if node["state"] != "dead"]
    return {
        "roles": {"site": {"template": "lithos", "version": newest}},
        "nodes": {name: {"roles": {"site": {"daemons": {"web": web}}}} for name in hosts},
    }
