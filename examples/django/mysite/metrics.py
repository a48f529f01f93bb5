"""Request count and latency metrics. In production, cantal reads them from prometheus_client's files."""

from time import perf_counter

from prometheus_client import Counter, Histogram

REQUESTS = Counter("http_requests", "Requests by method and status.", ["method", "code"])
SECONDS = Histogram("http_request_seconds", "Response time.")


def count_requests(get_response):
    def middleware(request):
        began = perf_counter()
        response = get_response(request)
        SECONDS.observe(perf_counter() - began)
        REQUESTS.labels(request.method, response.status_code).inc()
        return response

    return middleware
