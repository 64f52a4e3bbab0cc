// Replaces the module of the TypeScript recipes with calls to the provider.

export class CardError extends Error {}

async function request(path, options) {
  const signal = AbortSignal.timeout(1000 * process.env.PROVIDER_TIMEOUT);
  const response = await fetch(`${process.env.PROVIDER}/${path}`, { ...options, signal });
  if (response.status === 402) throw new CardError("the card was declined");
  if (!response.ok) throw Object.assign(new Error(response.statusText), { status: response.status });
  return response.json();
}

export async function call(action, item = "", key = "") {
  const headers = { "Content-Type": "application/json" };
  return (await request(action, { method: "POST", headers, body: JSON.stringify({ item, key }) })).id;
}

export const charge = (item, key) => call("charge", item, key);
export const pay = charge;
export const storeReport = (day, key) => call("report", day, key);
export const findReceipt = async (key) => (await request(`find?key=${key}`)).data[0]?.id;
export const sendMail = (to) => call("mail", to);
