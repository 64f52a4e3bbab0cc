// The customers and the ledger. They are keys in Tenure, so that the example needs no database.
// Every write is safe to repeat.

import { tenure } from "./config.js";

export interface Customer {
  /** The customer's id at Stripe. */
  id: string;
  email: string;
  /** The id of a saved payment method at Stripe. */
  paymentMethod: string;
  isSubscribed: boolean;
}

export interface Invoice {
  /** Also the key of the invoice's job. */
  id: string;
  customer: string;
  cents: number;
}

export interface LedgerEntry {
  payment: string;
  invoice: string;
  cents: number;
}

export async function saveCustomer(customer: Customer): Promise<void> {
  await tenure.put(`customers/${customer.id}`, JSON.stringify(customer));
}

export async function findCustomer(id: string): Promise<Customer | undefined> {
  const entry = await tenure.get(`customers/${id}`);
  return entry && JSON.parse(entry.value);
}

export async function getCustomer(id: string): Promise<Customer> {
  const customer = await findCustomer(id);
  if (!customer) throw new Error(`unknown customer ${id}`);
  return customer;
}

export async function listSubscribers(): Promise<Customer[]> {
  const customers = await listValues<Customer>("customers/");
  return customers.filter((customer) => customer.isSubscribed);
}

export async function isSubscribed(id: string): Promise<boolean> {
  return (await getCustomer(id)).isSubscribed;
}

export async function endSubscription(id: string): Promise<void> {
  await tenure.update(`customers/${id}`, (text = "{}") => JSON.stringify({ ...JSON.parse(text), isSubscribed: false }));
}

/** Each payment has one entry. In SQL, this is `INSERT ... ON CONFLICT (payment) DO NOTHING`. */
export async function book(invoice: Invoice, payment: string): Promise<void> {
  const entry: LedgerEntry = { payment, invoice: invoice.id, cents: invoice.cents };
  await tenure.put(`ledger/${payment}`, JSON.stringify(entry));
}

export function readLedger(): Promise<LedgerEntry[]> {
  return listValues("ledger/");
}

async function listValues<T>(prefix: string): Promise<T[]> {
  const entries = await tenure.list(prefix);
  return entries.map(({ value }) => JSON.parse(value));
}
