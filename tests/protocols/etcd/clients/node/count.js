// A reporter for the test runner of Node.js. It prints the failed tests and the totals in the
// format that `cargo xtask` reads.
export default async function* count(events) {
  const total = { "test:pass": 0, "test:fail": 0 };
  for await (const { type, data } of events) {
    if (!(type in total) || data.skip || data.details?.type === "suite") continue;
    total[type] += 1;
    if (type === "test:fail") yield `FAIL ${data.name}\nrepeat: --test-name-pattern='^${data.name}$'\n`;
  }
  yield `${total["test:pass"]} passed, ${total["test:fail"]} failed\n`;
}
