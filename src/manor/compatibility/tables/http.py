"""What has changed in `manor.http` since a release."""

from manor.compatibility.changes import Changes

CHANGES = Changes(
    modules={
        "http.answer": "http.pipeline",
        "http.doorkeeper": "http.auth",
        "http.manners": "http.api_style",
        "http.pages": "http.static_files",
    },
    names={
        "http.access:ANONYMOUS": "http.auth:EVERYBODY",
        "http.api_style:Manners": "ApiStyle",
        "http.auth:Asking": "IncomingRequest",
        "http.auth:Doorkeeper": "Authenticator",
        "http.connections:Gate": "ConnectionLimiter",
        "http.connections:GatedConnection": "LimitedConnection",
        "http.message:Asked": "AuditRecord",
        "http.pipeline:Answer": "http.aiohttp_server:RequestPipeline",
        "http.pipeline:RequestPipeline": "http.aiohttp_server:RequestPipeline",
        "http.pipeline:Rules": "ServiceConfig",
        "http.pipeline:SentFile": "http.aiohttp_server:SentFile",
        "http.pipeline:send": "http.aiohttp_server:send",
        "http.routes:Found": "RouteMatch",
        "http.service:Asked": "AuditRecord",
        "http.service:MALFORMED_CHARACTERS_MAX": "http.pipeline:MALFORMED_CHARACTERS_MAX",
        "http.ssh:tunnel_command": "compatibility.retired.unused.http:tunnel_command",
    },
)
