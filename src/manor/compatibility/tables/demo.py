"""What has changed in `manor.demo` since a release."""

from manor.compatibility.changes import Changes

CHANGES = Changes(
    names={
        "demo.base_image:BaseFailed": "BaseImageFailed",
        "demo.boot:GIVEN_UP": "DROPPED_CAPABILITIES",
        "demo.example_site:ACTION_TIMEOUT_S": "http.client:ACTION_WITHIN_S",
        "demo.example_site:CHECKOUT": "packaging.sources:SHARE",
        "demo.load_generator:who_answers": "fetch_whoami",
        "demo.main:bring_the_site": "deploy_site",
        "demo.main:finish_undisturbed": "ignore_signals",
        "demo.main:forget_images": "prune_images",
        "demo.main:only_one": "exclusive_lock",
        "demo.playground:BOOK": "DOCUMENTATION",
        "demo.proxy:Front": "DemoProxy",
        "demo.proxy:read_book": "serve_documentation",
        "demo.screen:picture": "render_dashboard",
        "demo.wait:TookTooLong": "WaitTimeout",
    },
    members={
        "demo.example_site:GuestBook.act": "compatibility.retired.action_writers:act_on_site",
        "demo.example_site:GuestBook.role": "compatibility.retired.responses:role",
    },
)
