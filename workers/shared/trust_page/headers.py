"""The content types and headers of pages that need no login, and of CRLs."""

HTML_TYPE = "text/html; charset=utf-8"
HTML_HEADERS = {
    "Content-Security-Policy": "default-src 'none'; style-src 'unsafe-inline'; img-src data:; "
    "form-action 'none'; frame-ancestors 'none'; base-uri 'none'",
    "Referrer-Policy": "no-referrer",
}
CRL_TYPE = "application/pkix-crl"
