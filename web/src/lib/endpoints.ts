/** Where a browser reaches a project's domains and published ports. */
import type { Endpoint, NodeInfo } from "../api/types.ts"

const LOOPBACK = /^(localhost|127(\.\d+){3}|\[::1\])$/

/** Every node serves a published port. Prefer the one that serves this page, unless that is reached by a tunnel. */
export function publicHost(pageHost: string, nodes: NodeInfo[]): string | undefined {
  if (!LOOPBACK.test(pageHost)) return pageHost
  const addresses = nodes.flatMap(({ state, address }) => (state === "alive" && address ? [address] : [])).sort()
  return addresses[0]?.includes(":") ? `[${addresses[0]}]` : addresses[0]
}

/** The protocol behind a TCP port is not known; HTTP is the likely one. */
export function urlOf({ url, port, udp, loopback }: Endpoint, host: string | undefined): string | null {
  if (!port) return url ?? null
  if (udp || loopback || host === undefined) return null
  return port === 443 ? `https://${host}` : port === 80 ? `http://${host}` : `http://${host}:${port}`
}

export function describeEndpoint({ summary, domain, port, udp, loopback }: Endpoint): string {
  return summary ?? domain ?? `port ${port}${udp ? "/udp" : ""} of every node${loopback ? ", loopback only" : ""}`
}
