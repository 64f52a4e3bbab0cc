// The leader of an election as other processes see it: the holder of the lock with that name.

import type { Calls } from "../transport/calls.js";
import { Follower, type FollowOptions, type Read, type Source, WatchedSource } from "./follower.js";

/** The leader of an election. */
export interface Leader {
  /** What the leader publishes, such as its address. */
  value: string;
  /** Its fencing token, which is larger for each new leader. */
  token: number;
}

/** @internal */
export async function readLeader(read: Read, name: string): Promise<Leader | undefined> {
  type Got = { lock: { holders: { value: string; token: string; depth: number }[] } };
  const { holders } = (await read<Got>("/v1/locks:get", { name, waiters_limit: 1, events_limit: 0 })).lock;

  // A holder with depth 0 no longer holds the lock, although the lock is not free yet.
  const leader = holders.find(({ depth }) => depth > 0);
  return leader && { value: leader.value, token: Number(leader.token) };
}

/** @internal */
export function followLeader(
  calls: Calls,
  name: string,
  options: FollowOptions<Leader | undefined>,
): Promise<Follower<Leader | undefined>> {
  return new Follower(calls, new LeaderSource(name), options).start();
}

class LeaderSource extends WatchedSource implements Source<Leader | undefined> {
  readonly label: string;
  value: Leader | undefined;

  constructor(name: string) {
    super("lock", name);
    this.label = `the leader of \`${name}\``;
  }

  protected async refresh(read: Read): Promise<boolean> {
    const leader = await readLeader(read, this.name);

    const hasChanged = leader?.token !== this.value?.token || leader?.value !== this.value?.value;
    if (hasChanged) this.value = leader;
    return hasChanged;
  }
}
