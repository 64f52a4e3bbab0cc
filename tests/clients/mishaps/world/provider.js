// Replaces the module of the TypeScript recipes with calls to the provider.

export class CardError extends Error {}

async function call(action, key = "") {
  const response = await fetch(`${process.env.PROVIDER}/${action}?${key}`, { method: "POST" });
  if (response.status === 402) throw new CardError("the card was declined");
  if (!response.ok) throw Object.assign(new Error(response.statusText), { status: response.status });
  return response.text();
}

export const charge = (_item, key) => call("charge", key);
export const pay = charge;
export const storeReport = charge;
export const findReceipt = (key) => call("find", key);
export const sendMail = () => call("mail");
