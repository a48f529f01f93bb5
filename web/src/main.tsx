/**
 * Entry point of the web UI: navigation and the table of pages.
 *
 * `api/` has a typed function for each route, `lib/` has logic that needs no browser, `components/` has what pages
 * share, and `pages/` has a file for each page. A new page also needs a line here and a browser test.
 *
 * Both agents serve the application, and it sends requests only to its own origin. It computes neither health nor a
 * project's state: it shows `/v1/problems` and `/v1/projects`. `scripts/generate_api_types.py` writes `api/types.ts`.
 * `/#token=TOKEN` signs in through `/v1/login`, because a fragment never reaches a server's log.
 *
 * `node web/dev/server.ts --nodes 100` starts a simulated cluster, and
 * `node web/tests/screenshot.ts OUT.png /PATH` takes a screenshot.
 */
import "@fontsource-variable/source-sans-3/wght.css"
import "@fontsource-variable/source-serif-4/wght.css"
import "./style.css"
import { render, type ComponentType } from "preact"
import { useEffect, useState } from "preact/hooks"
import { setStandalone, status as cantalStatus } from "./api/cantal.ts"
import { refreshAll, useConnection, useData } from "./api/polling.ts"
import { status } from "./api/verwalter.ts"
import { isDemo } from "./api/playground.ts"
import { followLinks, useRoute } from "./lib/router.ts"
import { Loading } from "./components/async.tsx"
import { UserMenu, SignIn, signInByLink, ErrorBanner, ErrorBoundary } from "./components/shell.tsx"
import { ClusterPage } from "./pages/cluster.tsx"
import { ExplorePage } from "./pages/explore.tsx"
import { HistoryPage } from "./pages/history.tsx"
import { LogsPage } from "./pages/logs.tsx"
import { StandaloneNodePage, NodePage } from "./pages/node.tsx"
import { PlaygroundPage } from "./pages/playground.tsx"
import { ProjectPage, RoleOrProjectPage } from "./pages/project.tsx"

type Page = { title: string; show: ComponentType<{ params: URLSearchParams }>; in?: string }

const PAGES: Record<string, Page> = {
  "": { title: "Cluster", show: ClusterPage },
  project: { title: "Project", show: ProjectPage, in: "" },
  role: { title: "Role", show: RoleOrProjectPage, in: "" },
  node: { title: "Node", show: NodePage, in: "" },
  explore: { title: "Explore", show: ExplorePage },
  history: { title: "History", show: HistoryPage },
  logs: { title: "Logs", show: LogsPage },
  playground: { title: "Playground", show: PlaygroundPage },
}

const MACHINE = { title: "Node", show: StandaloneNodePage }
/** Of a cantal without verwalter. */
const STANDALONE_PAGES: typeof PAGES = { "": MACHINE, node: { ...MACHINE, in: "" }, explore: PAGES["explore"]! }

/** The kind of server decides which pages exist. */
type Server = { standalone: boolean; demo: boolean }

function App() {
  const server = useServer()
  const { page, params } = useRoute()
  const pages = pagesOf(server)
  const shown = pages.find(([path]) => path === page)?.[1]
  const about = params.get("name")
  const { signedOut } = useConnection()
  const menu = pages.filter(([, its]) => its.in === undefined)
  const current = shown?.in ?? page
  return (
    <>
      <header class="bar">
        <a class="house" href="/">
          <House />
          manor
        </a>
        {server !== null && !signedOut && <ClusterName standalone={server.standalone} title={[about, shown?.title]} />}
        <nav aria-label="Pages">
          {menu.map(([path, { title }]) => (
            <a key={path} href={`/${path}`} aria-current={path === current ? "page" : undefined}>
              {title}
            </a>
          ))}
        </nav>
        {server !== null && !server.standalone && !signedOut && <UserMenu />}
      </header>
      <ErrorBanner />
      <main>
        {server === null ? (
          <Loading />
        ) : signedOut ? (
          <SignIn />
        ) : shown === undefined ? (
          <NotFound />
        ) : (
          <ErrorBoundary key={`${page} ${about}`}>
            <shown.show params={params} />
          </ErrorBoundary>
        )}
      </main>
      <div id="notices" class="notices" role="status" />
    </>
  )
}

/** In the header and in the tab's title, to tell two open clusters apart. */
function ClusterName({ standalone, title }: { standalone: boolean; title: (string | null | undefined)[] }) {
  const ofVerwalter = useData(standalone ? null : status())?.cluster
  const ofCantal = useData(standalone ? cantalStatus() : null)?.cluster_name
  const name = ofVerwalter ?? ofCantal
  const text = [name, ...title, "manor"].filter(Boolean).join(" · ")
  useEffect(() => void (document.title = text), [text])
  return name ? (
    <strong class="cluster-name" title="Cluster">
      {name}
    </strong>
  ) : null
}

function pagesOf(server: Server | null): [string, Page][] {
  if (server === null) return []
  return Object.entries(server.standalone ? STANDALONE_PAGES : PAGES).filter(
    ([path]) => path !== "playground" || server.demo,
  )
}

const RETRY_MS = 2000

function useServer(): Server | null {
  const [server, setServer] = useState<Server | null>(null)
  useEffect(() => {
    const detect = async () => {
      try {
        // Every response has a Server header, errors too.
        const [response, demo] = await Promise.all([fetch("/v1/health", { cache: "no-store" }), isDemo()])
        const standalone = response.headers.get("Server")?.startsWith("cantal") === true
        if (standalone) setStandalone()
        setServer({ standalone, demo })
      } catch {
        setTimeout(detect, RETRY_MS)
      }
    }
    void detect()
  }, [])
  return server
}

const House = () => (
  <svg viewBox="0 0 32 32" aria-hidden="true">
    <path d="M3 29V13L16 3l13 10v16h-9v-9h-8v9z" />
  </svg>
)

function NotFound() {
  return (
    <header>
      <h1>Page not found</h1>
      <p>
        <a href="/">Go to the overview</a>
      </p>
    </header>
  )
}

followLinks()
document.addEventListener("visibilitychange", () => document.hidden || refreshAll())
void signInByLink().then(() => render(<App />, document.getElementById("app")!))
