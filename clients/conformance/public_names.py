"""Lists the public names of a library, with their members. It reads the formatted sources, and so needs no compiler.

To record a release, save the output of `python3 public_names.py LANGUAGE CHECKOUT` as `names/LANGUAGE.txt` of its
format in integration/tests/fixtures.
"""

import ast
import json
import re
import sys
from collections.abc import Iterator
from pathlib import Path

RUST_ITEM = r"pub (?:async |const )*(?:fn|struct|enum|trait|type|const) (\w+)"


def of_python(root: Path) -> Iterator[str]:
    package = root / "clients/python/src/waljet"
    modules = {path: ast.parse(path.read_text()).body for path in sorted(package.rglob("*.py"))}
    private = [node for path, body in modules.items() if re.match("_[a-z]", path.name) for node in body]
    for path, body in modules.items():
        module = ".".join(path.relative_to(package.parent).with_suffix("").parts).removesuffix(".__init__")
        for name in _words(r"^__all__ = \[([^]]*)", path.read_text()):
            yield f"{module}.{name}"
            for node in body + private:
                if getattr(node, "name", None) == name:
                    yield from _python_members(module, node)


def _python_members(owner: str, node: ast.stmt) -> Iterator[str]:
    match node:
        case ast.AnnAssign(target=ast.Name(id=name)) if not name.startswith("_"):
            yield f"{owner}.{name}"
        case ast.ClassDef():
            for member in node.body:
                yield from _python_members(f"{owner}.{node.name}", member)
        case ast.FunctionDef() | ast.AsyncFunctionDef() if not re.match("_[a-z]", node.name):
            yield f"{owner}.{node.name}"
            for place, parameter in enumerate(node.args.args):
                if parameter.arg not in ("self", "cls"):
                    yield f"{owner}.{node.name}({place}: {parameter.arg})"
            yield from (f"{owner}.{node.name}({parameter.arg}=)" for parameter in node.args.kwonlyargs)


def of_typescript(root: Path) -> Iterator[str]:
    package = root / "clients/typescript"
    sources = _joined(package / "src", "*.ts")
    for entry in json.loads((package / "package.json").read_text())["exports"].keys() - {"./package.json"}:
        text = (package / "src" / f"{entry[2:] or 'index'}.ts").read_text()
        names = _words(r"^export (?:type )?\{([^}]*)", text) | _words(r"^export (?:async )?\w+ (\w+)", text)
        for name in names - {"type"}:
            yield f"waljet{entry[1:]} {name}"
            body = _bodies(rf"export (?:interface|class) {name}\b", sources)
            for member in _words(r"^  (?:readonly |async |override |get |static )*(\w+)[?:(<]", body):
                yield f"waljet{entry[1:]} {name}.{member}"


def of_go(root: Path) -> Iterator[str]:
    for folder in "", "waljetpgx", "waljetsql", "waljettest":
        files = (root / "clients/go" / folder).glob("*.go")
        text = "\n".join(path.read_text() for path in files if not path.name.endswith("_test.go"))
        groups = "".join(re.findall(r"^(?:var|const) \($(.*?)^\)", text, re.MULTILINE | re.DOTALL))
        for name in _words(r"^(?:func|type|var|const) ([A-Z]\w*)", text) | _words(r"^\t([A-Z]\w*)", groups):
            yield f"{folder or 'waljet'}.{name}"
            fields = _words(r"^\t([A-Z]\w*)", _bodies(rf"type {name}\b(?=[^\n]*\{{)", text))
            fields |= _words(rf"^type {name} struct\{{ ([A-Z]\w*)", text)
            methods = _words(rf"^func \((?:\w+ )?\*?{name}\b[^)]*\) ([A-Z]\w*)", text)
            yield from (f"{folder or 'waljet'}.{name}.{member}" for member in fields | methods)


def of_rust(root: Path) -> Iterator[str]:
    """Only waljet-consumer is public. A type that it re-exports has its members listed under its own crate."""
    folder = root / "crates/consumer/src"
    yield from _rust_module("waljet_consumer", (folder / "lib.rs").read_text(), folder)


def _rust_module(path: str, text: str, folder: Path) -> Iterator[str]:
    for module in _words(r"^pub mod (\w+);", text):
        yield from _rust_module(f"{path}::{module}", (folder / f"{module}.rs").read_text(), folder)
    sources = _joined(folder, "**/*.rs")
    for name in _words(r"^pub use (?:\w+::)+([^;]*)", text) | _words(f"^{RUST_ITEM}", text):
        yield from _rust_item(path, name, sources)
    for crate in _words(r"^pub use waljet_(\w+)::", text):
        sources = _joined(folder.parents[1] / crate / "src", "**/*.rs")
        types = _words(r"^pub (?:struct|enum) (\w+)", sources)
        for name in _words(rf"^pub use waljet_{crate}::(?:\w+::)*([^;]*)", text) & types:
            yield from _rust_item(f"waljet_{crate}", name, sources)


def _rust_item(path: str, name: str, sources: str) -> Iterator[str]:
    yield f"{path}::{name}"
    documented_impl = rf"(?<!#\[doc\(hidden\)\]\n)impl(?:<[^\n]*>)? {name}\b"
    members = _words(f"^    {RUST_ITEM}", _bodies(documented_impl, sources))
    members |= _words(r"^    pub (\w+):", _bodies(rf"pub struct {name}\b", sources))
    members |= _words(r"^    ([A-Z]\w*)", _bodies(rf"pub enum {name}\b", sources))
    yield from (f"{path}::{name}::{member}" for member in members)


def _joined(folder: Path, pattern: str) -> str:
    return "\n".join(path.read_text() for path in folder.glob(pattern))


def _bodies(head: str, text: str) -> str:
    """Returns the lines between the braces of all declarations at the top level that begin like this."""
    return "".join(re.findall(rf"^{head}[^{{;]*\{{$(.*?)^\}}", text, re.MULTILINE | re.DOTALL))


def _words(pattern: str, text: str) -> set[str]:
    return {word for found in re.findall(pattern, text, re.MULTILINE) for word in re.findall(r"\w+", found)}


LANGUAGES = {"python": of_python, "typescript": of_typescript, "go": of_go, "rust": of_rust}

if __name__ == "__main__":
    print("\n".join(sorted(set(LANGUAGES[sys.argv[1]](Path(sys.argv[2]))))))
