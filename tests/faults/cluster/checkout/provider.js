// The module that the Node recipes import. It calls the provider of the payments proof.

async function call(path, query) {
  const url = `${process.env.PROVIDER}${path}?${new URLSearchParams(query)}`;
  const response = await fetch(url, { method: "POST", signal: AbortSignal.timeout(2000) });
  if (!response.ok) throw new Error(`the provider responded with ${response.status}`);
  return response.text();
}

export class CardError extends Error {}

export async function pay(payment, key) {
  const receipt = await call("/charge", { payment, key });
  if (receipt === "declined") throw new CardError("the card was declined");
  return receipt;
}

export async function sendMail(payment) {
  await call("/mail", { payment });
}
