"""Runs nginx as a reverse proxy for members."""

import pathlib
import socket
import subprocess
import tempfile

from launch import reserve_port, until

CONFIG = """
daemon off; master_process off; pid {directory}/pid; error_log {directory}/errors; {user}
events {{}}
http {{
  access_log off;
  client_body_temp_path {directory}/body; proxy_temp_path {directory}/proxy; fastcgi_temp_path {directory}/fastcgi;
  uwsgi_temp_path {directory}/uwsgi; scgi_temp_path {directory}/scgi;
  {servers}
}}
"""


class Proxy:
    """`servers` are server blocks of nginx. `{port}` becomes a free port, and `{directory}` a
    directory with `cert` and `key` if `tls` is set."""

    def __init__(self, servers, tls=False):
        self.port = reserve_port()
        self.directory = tempfile.TemporaryDirectory(prefix="tenure-proxy-")
        directory = pathlib.Path(self.directory.name)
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
                    directory / "key",
                    "-out",
                    directory / "cert",
                ],
                check=True,
                capture_output=True,
            )
        servers = servers.replace("{port}", str(self.port)).replace("{directory}", str(directory))
        user = "user root;" if directory.owner() == "root" else ""
        (directory / "conf").write_text(CONFIG.format(directory=directory, servers=servers, user=user))
        self.process = subprocess.Popen(["nginx", "-p", directory, "-c", directory / "conf"], stderr=subprocess.DEVNULL)
        until(self.is_listening, f"nginx to listen; see {directory}/errors")

    def is_listening(self):
        assert self.process.poll() is None, pathlib.Path(self.directory.name, "errors").read_text()
        with socket.socket() as one:
            return one.connect_ex(("127.0.0.1", self.port)) == 0

    def __enter__(self):
        return self

    def __exit__(self, *_):
        self.process.terminate()
        self.process.wait()
        self.directory.cleanup()


def below(member, prefix="/ops/tenure/", more="", listen=""):
    """A server block that serves a member under a prefix, with the defaults of nginx."""
    location = f"location {prefix} {{ proxy_pass http://{member.endpoint}/; }}"
    return f"server {{ listen 127.0.0.1:{{port}}{listen}; {more} {location} }}"
