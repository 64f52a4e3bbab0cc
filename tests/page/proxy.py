"""Runs nginx in front of members."""

import pathlib
import socket
import subprocess
import tempfile

from launch import reserve_port, until

CONFIG = """
daemon off; master_process off; pid {folder}/pid; error_log {folder}/errors; {user}
events {{}}
http {{
  access_log off;
  client_body_temp_path {folder}/body; proxy_temp_path {folder}/proxy; fastcgi_temp_path {folder}/fastcgi;
  uwsgi_temp_path {folder}/uwsgi; scgi_temp_path {folder}/scgi;
  {servers}
}}
"""


class Proxy:
    """`servers` are server blocks of nginx. `{port}` becomes a free port, and `{folder}` a folder with `cert` and `key` if `tls` is set."""

    def __init__(self, servers, tls=False):
        self.port = reserve_port()
        self.folder = tempfile.TemporaryDirectory(prefix="tenure-proxy-")
        folder = pathlib.Path(self.folder.name)
        if tls:
            subprocess.run(
                [
                    "openssl",
                    "req",
                    "-x509",
                    "-newkey",
                    "ec",
                    "-pkeyopt",
                    "ec_paramgen_curve:prime256v1",
                    "-nodes",
                    "-days",
                    "2",
                    "-subj",
                    "/CN=localhost",
                    "-keyout",
                    folder / "key",
                    "-out",
                    folder / "cert",
                ],
                check=True,
                capture_output=True,
            )
        servers = servers.replace("{port}", str(self.port)).replace("{folder}", str(folder))
        user = "user root;" if folder.owner() == "root" else ""
        (folder / "conf").write_text(CONFIG.format(folder=folder, servers=servers, user=user))
        self.process = subprocess.Popen(["nginx", "-p", folder, "-c", folder / "conf"], stderr=subprocess.DEVNULL)
        until(self.answers, f"nginx to listen; see {folder}/errors")

    def answers(self):
        assert self.process.poll() is None, pathlib.Path(self.folder.name, "errors").read_text()
        with socket.socket() as one:
            return one.connect_ex(("127.0.0.1", self.port)) == 0

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.process.terminate()
        self.process.wait()
        self.folder.cleanup()


def below(member, prefix="/ops/tenure/", more="", listen=""):
    """A server block that serves a member under a prefix, with the defaults of nginx."""
    return f"server {{ listen 127.0.0.1:{{port}}{listen}; {more} location {prefix} {{ proxy_pass http://{member.endpoint}/; }} }}"
