"""Writes each charge to `charges.log`, and does not respond while the file `hang` exists."""

import http.server
import json
import os
import time


class Shop(http.server.BaseHTTPRequestHandler):
    def do_POST(self):
        order = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        with open("charges.log", "a") as log:
            log.write(f"charged {order['card']}\n")
        while os.path.exists("hang"):
            time.sleep(0.1)
        body = json.dumps({"charged": order["card"]}).encode()
        self.send_response(201)
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)


http.server.ThreadingHTTPServer(("127.0.0.1", 8000), Shop).serve_forever()
