"""Parts of the check.toml of a recipe or an example. They fit tests/clients/mishaps/world."""

PROVIDER = "[provider.PROVIDER]\n"
HAS_KEYS = 'key = "key", forgets = "24h"'

KEYED = f'{PROVIDER}"POST /charge" = {{ {HAS_KEYS} }}\n'
DECLINING = f'{PROVIDER}"POST /charge" = {{ {HAS_KEYS}, decline = 402 }}\n'
UNKEYED = f'{PROVIDER}"POST /charge" = {{}}\n'
LOOKUP = UNKEYED + '"GET /find" = { finds = "POST /charge" }\n'
STRIPE = """[provider.PROVIDER."POST /v1/payment_intents"]
key = "Idempotency-Key"
forgets = "24h"
decline = 402
"""
MAIL = '[provider.PROVIDER."POST /mail"]\n'
# The key is the report's name, so it is never forgotten: a report replaces an earlier one.
REPORT = PROVIDER + '"POST /report" = { key = "key" }\n'

STOCK = """state = '''curl -fsS $TENURE_ENDPOINTS/v1/pools | grep -oE '"(available|held|confirmed)": *"?[0-9]+' '''\n"""


def job(queue, body="$ID"):
    return f"job = '{queue}'\nbody = '{body}'\n"


def request(path, body="{}"):
    return f"request = 'POST {path}'\nheaders = {{ User = 'ann', X-User = 'ann' }}\nbody = '{body}'\n"
