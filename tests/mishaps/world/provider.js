// Replaces the module of the TypeScript recipes with calls to the provider.

async function call(action, key = "") {
  const response = await fetch(`${process.env.PROVIDER}/${action}?${key}`, { method: "POST" });
  if (response.status === 402) return false; // The card was declined.
  if (!response.ok) throw Object.assign(new Error(response.statusText), { status: response.status });
  return response.text();
}

export const charge = (_item, key) => call("charge", key);
export const chargeIdempotently = charge;
export const storeReport = charge;
export const findReceipt = (key) => call("find", key);
export const sendMail = () => call("mail");
