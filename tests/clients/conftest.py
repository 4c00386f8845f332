"""Empty projects in Go and TypeScript, into which the clients are installed as their pages say."""

import os
import re
import shutil
import subprocess

import pytest
from nodes import ROOT


def pytest_configure():
    # The tests must never reach the cluster or the repository of the person who runs them.
    for name in [name for name in os.environ if name.startswith("MAINSTAY_")]:
        del os.environ[name]


def run(directory, *command, env=None):
    done = subprocess.run(command, cwd=directory, env=env, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr
    return done.stdout


class Project:
    def __init__(self, language, directory):
        self.language = language
        self.directory = directory / "project"
        self.directory.mkdir()
        # A fresh checkout has nothing that an earlier build has left.
        ignored = shutil.ignore_patterns("node_modules", "dist")
        shutil.copytree(ROOT / "client" / language, directory / "mainstay/client" / language, ignore=ignored)
        env = {**os.environ, "CHECKOUT": str(directory / "mainstay")}
        run(self.directory, "bash", "-e", "-c", self.blocks("sh")[0], env=env)

    def blocks(self, kind):
        page = (ROOT / f"docs/guides/{self.language}.md").read_text()
        return re.findall(rf"```{kind}\n(.*?)```", page, re.DOTALL)

    def build(self, source):
        """Checks a program, and returns the command that runs it."""
        if self.language == "go":
            (self.directory / "main.go").write_text(source)
            assert run(self.directory, "gofmt", "-d", "main.go") == ""
            run(self.directory, "go", "vet")
            run(self.directory, "go", "build", "-o", "program")
            return [self.directory / "program"]
        (self.directory / "main.ts").write_text(source)
        tools = ROOT / "client/typescript/node_modules"
        options = ["--strict", "--noEmit", "--module", "nodenext", "--target", "esnext", "--types", "node"]
        run(self.directory, tools / ".bin/tsc", *options, "--typeRoots", tools / "@types", "main.ts")
        return ["node", self.directory / "main.ts"]


@pytest.fixture(scope="session", params=["go", "typescript"])
def project(request, tmp_path_factory):
    return Project(request.param, tmp_path_factory.mktemp(request.param))
