"""Certificates and revocation lists, made with openssl."""

import datetime
import subprocess

AUTHORITY = "basicConstraints=critical,CA:TRUE"
LEAF = "basicConstraints=CA:FALSE"
LOCALHOST = "subjectAltName=DNS:localhost"
CONFIGURATION = """
[ca]
default_ca = ours
[ours]
database = index
crlnumber = number
new_certs_dir = .
rand_serial = yes
default_md = sha256
policy = policy
[policy]
commonName = supplied
"""


def day(offset):
    time = datetime.datetime.now(datetime.UTC) + datetime.timedelta(days=offset)
    return time.strftime("%y%m%d%H%M%SZ")


class Certificates:
    """A directory with the files NAME.crt, NAME.key and NAME.crl."""

    def __init__(self, directory):
        self.directory = directory
        (directory / "configuration").write_text(CONFIGURATION)
        (directory / "number").write_text("01\n")

    def __truediv__(self, file):
        return self.directory / file

    def openssl(self, command):
        done = subprocess.run(["openssl", *command.split()], cwd=self.directory, capture_output=True, text=True)
        assert done.returncode == 0, done.stderr

    def create(self, name, *extensions, issuer=None, last_day=2, key="ec -pkeyopt ec_paramgen_curve:P-256"):
        """Without an issuer, the certificate signs itself."""
        (self / "index").write_text("")
        (self / "extensions").write_text("\n".join(extensions))
        self.openssl(f"req -new -nodes -newkey {key} -subj /CN={name} -keyout {name}.key -out request")

        signer = f"-cert {issuer}.crt -keyfile {issuer}.key" if issuer else f"-selfsign -keyfile {name}.key"
        contents = f"-in request -extfile extensions -startdate {day(-3)} -enddate {day(last_day)}"
        self.openssl(f"ca -config configuration -batch -notext {signer} {contents} -out {name}.crt")

    def create_version_1(self, name):
        """OpenSSL 3.2 adds extensions to every certificate, unless it is asked not to."""
        usage = subprocess.run(["openssl", "req", "-help"], capture_output=True, text=True).stderr
        kind = "-x509v1" if "-x509v1" in usage else "-x509"
        self.openssl(f"req {kind} -config /dev/null -nodes -subj /CN=localhost -keyout {name}.key -out {name}.crt")

    def create_list(self, name, issuer, revoked=None, first_day=-2, last_day=2):
        (self / "index").write_text("")
        authority = f"ca -config configuration -cert {issuer}.crt -keyfile {issuer}.key"
        if revoked:
            self.openssl(f"{authority} -revoke {revoked}.crt")

        validity = f"-crl_lastupdate {day(first_day)} -crl_nextupdate {day(last_day)}"
        self.openssl(f"{authority} -gencrl {validity} -out {name}.crl")

    def join(self, file, *parts):
        (self / file).write_text("".join((self / part).read_text() for part in parts))
