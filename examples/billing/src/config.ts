// The settings of all processes. Tenure's address is in `TENURE_ENDPOINTS`.

import { Client } from "tenure-client";

export const tenure = new Client();

export const WEBHOOK_TIMEOUT = process.env.WEBHOOK_TIMEOUT ?? "1h";
export const RETRY_AFTER = process.env.RETRY_AFTER ?? "3d";

export function requiredEnv(name: string): string {
  const value = process.env[name];
  if (!value) throw new Error(`set the environment variable ${name}`);
  return value;
}
