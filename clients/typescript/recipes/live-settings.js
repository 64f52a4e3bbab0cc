// Follows a limit that changes without a restart.
//
//     node live-settings.js &
//     tenure config put app/limits '{"rate": 100}'
//
// If it is killed, it starts with the newest value, or during an outage with the one in its file.

import { createServer } from "node:http";
import { Client } from "tenure-client";

const limit = await new Client().settings("app/limits", {
  default: 10,
  parse(text) {
    const { rate } = JSON.parse(text);
    return typeof rate === "number" ? rate : Number.NaN; // NaN refuses this version
  },
  file: "limits.kept",
  onChange: (rate) => console.log(`the rate is ${rate} now`),
});

const server = createServer((_, response) => response.end(`rate ${limit.value}\n`)).listen(process.env.PORT ?? 8000);
process.on("SIGTERM", () => server.close());
