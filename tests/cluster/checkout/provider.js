// The module that the Node checkout recipe imports. It calls the provider of the payments proof.

async function call(path, query) {
  const url = `${process.env.PROVIDER}${path}?${new URLSearchParams(query)}`;
  const response = await fetch(url, { method: "POST", signal: AbortSignal.timeout(2000) });
  if (!response.ok) throw new Error(`the provider responded with ${response.status}`);
  return response.text();
}

export async function chargeIdempotently(payment, key) {
  return (await call("/charge", { payment, key })) !== "declined";
}

export async function sendMail(payment) {
  await call("/mail", { payment });
}
