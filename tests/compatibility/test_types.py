"""What the last two releases returned, stored or accepted still has that type, or an adapter covers the difference.

Annotations are compared as text, after each class in them is given its current name.
"""

import ast
import functools
import inspect
import re
from importlib import import_module

import pytest

from manor.compatibility.changes import changes_of
from tests.compatibility.test_signatures import FUNCTIONS, released_modules
from tests.system.releases import LAST, SIXTH

pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")

# The differences that need no adapter, by the reason.
HARMLESS = {
    "the value is still a dict": """
        Node.schedule ClusterSnapshot.schedule QueryHandlers.schedule_or_empty VolumeAccess.pins Operations.read
        Target.schedule HealthSnapshot.schedule ClusterServices.schedule ReleaseSpec.role
    """,
    "it is what the caller has passed, or what a retired function has put there": """
        Goal.kill Change.kill Versions.usable NodeFacts.sandboxes NodeFacts.off_site_backups Node.sandboxes
        Node.instances Node.jobs Node.roles Node.off_site_backups Node.volume_operations Node.ingress Node.commands
    """,
    "the released class has the attributes that are used": """
        read_declaration(contents) declaration_problems(release) daemon_setup(process) ImagePins.__init__(native)
        open_node_build(compose) NodeBuild.__init__(compose)
    """,
    "it goes to RoleRound, which converts it": """
        role_without_nodes(releases) forecast_role(release) forecast_update(releases)
    """,
    "its old name is an alias of the same class": "sandbox_problems",
    "a finding has the attributes of the released class": "ClusterView.risks_of_forgetting",
    "the class has become generic, and for certificates its parameter is the released type": """
        SealedTransport.exchange SealedTransport.exchange(message) SealedTransport.seal(message) SealedTransport.unseal
        Sync.state Transport.exchange Transport.exchange(message) Replica.__init__(transport)
        MergingReplica.update(change) MergingReplica.receive MergingReplica.receive(message)
    """,
    "it is a narrower type": "kernel_version",
    "it admits more values": """
        RenderRequest.kind Request.operation StickyCookie.max_age
        opened_path(top) opened_file(top) opened_directory(base) list_entries(top) read_start(top) read_statuses(top)
    """,
}


class ReleasedModule:
    def __init__(self, name, tree):
        self._name = name
        self._tree = tree
        self._homes = {node.name: (name, node.name) for node in tree.body if isinstance(node, ast.ClassDef)}
        conditional = [node for block in tree.body if isinstance(block, ast.If) for node in block.body]
        for node in tree.body + conditional:
            if isinstance(node, ast.ImportFrom) and node.module.startswith("manor."):
                self._homes |= {alias.asname or alias.name: (node.module, alias.name) for alias in node.names}

    def differences(self):
        """Yield the place, the released type and the current one of all that no adapter covers."""
        for definition in self._tree.body:
            if isinstance(definition, (*FUNCTIONS, ast.ClassDef)) and not definition.name.startswith("_"):
                current = getattr(import_module(self._name), definition.name)
                compare = self._compare_class if isinstance(definition, ast.ClassDef) else self._compare_function
                yield from compare(definition, current)

    def _compare_class(self, released, current):
        for base in map(ast.unparse, released.bases):
            if (parent := self._class_named(base)) and not (parent in current.__mro__ or issubclass(current, parent)):
                yield current.__name__, base, "no subclass of it"
        fields = {name: text for base in reversed(current.__mro__) for name, text in annotations_of(base).items()}
        changes = changes_of(place_of(current).partition(":")[0])
        for member in released.body:
            if not isinstance(member, (*FUNCTIONS, ast.AnnAssign)):
                continue
            is_method = isinstance(member, FUNCTIONS)
            name = member.name if is_method else member.target.id
            is_private = name.startswith("_") and name not in ("__init__", "__call__")
            if is_private or f"{place_of(current)}.{name}" in changes.members:
                continue
            name = changes.attributes.get(place_of(current), {}).get(name, name)
            if is_method and name not in fields:
                yield from self._compare_function(member, getattr(current, name))
            else:
                annotation = member.returns if is_method else member.annotation
                yield from self._compare(f"{current.__name__}.{name}", annotation, fields.get(name))

    def _compare_function(self, released, current):
        function = getattr(current, "fget", None) or getattr(current, "func", current)
        is_variant = any(ast.unparse(line).endswith(("overload", ".setter")) for line in released.decorator_list)
        if is_variant or is_retired(function):
            return
        annotations = annotations_of(function)
        yield from self._compare(function.__qualname__, released.returns, annotations.get("return"))
        place = place_of(function).removesuffix(".__init__")
        forms = changes_of(place.partition(":")[0]).forms.get(place, {})
        for parameter in released.args.args + released.args.kwonlyargs:
            name = getattr(function, "renamed_keywords", {}).get(parameter.arg, parameter.arg)
            if name not in forms and annotations.get(name) not in ("Any", "object"):
                label = f"{function.__qualname__}({name})"
                yield from self._compare(label, parameter.annotation, annotations.get(name), is_input=True)

    def _compare(self, label, annotation, current, is_input=False):
        then = ast.unparse(annotation) if annotation else "Any"
        now = current or "nothing"
        if then in ("Any", "None", now):
            return
        before = alternatives(re.sub(r"\w+", self._current_name, then))
        after = alternatives(now.replace("Self", label.partition(".")[0]))
        if not (before <= after if is_input else after <= before):
            yield label, then, now

    def _current_name(self, word):
        return getattr(self._class_named(word[0]), "__name__", word[0])

    def _class_named(self, name):
        module, name = self._homes.get(name, (self._name, ""))
        found = getattr(import_module(module), name, None)
        return found if isinstance(found, type) else None


def annotations_of(current):
    """Return the annotations of a function or class as they are written, even where Python has evaluated them."""
    annotations = inspect.get_annotations(current)
    if all(isinstance(annotation, str) for annotation in annotations.values()) or not current.__module__.startswith(
        "manor."
    ):
        return annotations
    node = parse_module(current.__module__)
    for name in current.__qualname__.split("."):
        node = next(child for child in node.body if getattr(child, "name", None) == name)
    if isinstance(node, ast.ClassDef):
        written = {line.target.id: line.annotation for line in node.body if isinstance(line, ast.AnnAssign)}
    else:
        written = {parameter.arg: parameter.annotation for parameter in node.args.args + node.args.kwonlyargs}
        written["return"] = node.returns
    return {name: ast.unparse(annotation) for name, annotation in written.items() if annotation}


@functools.cache
def parse_module(name):
    return ast.parse(inspect.getsource(import_module(name)))


def alternatives(annotation):
    return set(re.sub(r"\w+\.(?=\w)|'", "", annotation).split(" | "))


def place_of(current):
    return f"{current.__module__.removeprefix('manor.')}:{current.__qualname__}"


def is_retired(function):
    """A retired wrapper has the name and the annotations of the live function, but its own code."""
    file = function.__code__.co_filename if hasattr(function, "__code__") else ""
    return "/compatibility/retired/" in file or ".retired" in function.__module__


def test_every_changed_type_has_an_adapter():
    modules = (*released_modules(SIXTH), *released_modules(LAST))
    found = [difference for module in modules for difference in ReleasedModule(*module).differences()]
    harmless = set(" ".join(HARMLESS.values()).split())
    assert [f"{place}: {then} became {now}" for place, then, now in found if place not in harmless] == []
    assert harmless == {place for place, _, _ in found}


def test_a_changed_base_field_result_or_parameter_is_noticed():
    source = (
        "from manor.model.responses import Ok\n"
        "class Versions(Ok): bad: list[str]\n"
        "def version_key(name: int) -> str: ..."
    )
    found = ReleasedModule("manor.model.versions", ast.parse(source)).differences()
    assert [place for place, _, _ in found] == ["Versions", "Versions.bad", "version_key", "version_key(name)"]
