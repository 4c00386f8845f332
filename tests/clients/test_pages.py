"""The examples of each client's page are one program, which must print what the page says."""

import json
import os
import re

from conftest import run
from nodes import BINARY, ROOT, TIMEOUT

import mainstay_client
from mainstay_client.testing import TemporaryNode


def program(project):
    if project.language == "typescript":
        return "\n".join(project.blocks("ts"))
    # The first block is a whole program. The others are the statements of a function like its `run`.
    first, *others = project.blocks("go")
    statements = "".join("{\n" + block + "}\n" for block in others)
    imports = {"errors", "strconv", "time"} - set(re.findall(r'^\t"(\w+)"$', first, re.MULTILINE))
    whole = first.replace("import (\n", "import (\n" + "".join(f'"{name}"\n' for name in imports))
    before, _, after = whole.rpartition("\treturn nil\n")
    (project.directory / "main.go").write_text(f"{before}{statements}return nil\n{after}")
    return run(project.directory, "gofmt", "main.go")


def test_the_examples_print_what_the_page_says(project):
    source = program(project)
    command = project.build(source)
    with TemporaryNode(binary=BINARY, timeout=TIMEOUT) as node:
        printed = run(project.directory, *command, env={**os.environ, "MAINSTAY_HTTP_ENDPOINTS": node.http_endpoint})
    expected = re.findall(r"// prints (.*)", source)
    assert len(expected) >= 5
    assert printed.splitlines() == expected


def test_the_package_has_the_version_of_the_server():
    assert json.loads((ROOT / "client/typescript/package.json").read_text())["version"] == mainstay_client.__version__
