// What forms need beyond HTML: keys generated in the browser, CSR files, copy buttons and the
// browser key, which proves more than the session cookie does (see `Session` in sessions.py).
"use strict";

const browserKey = document.querySelector('meta[name="browser-key"]');
if (browserKey) localStorage.setItem("browser-key", browserKey.content);
for (const field of document.querySelectorAll('input[name="browser_key"]')) {
  field.value = localStorage.getItem("browser-key") ?? "";
}

// After Back, a form is a new submission, also if the browser has kept the page.
window.addEventListener("pageshow", ({ persisted }) => {
  if (!persisted) return;
  for (const field of document.querySelectorAll('input[name="form_token"]')) field.value += "0";
});

for (const element of document.querySelectorAll("[data-needs-script]")) element.hidden = false;
document.addEventListener("click", async ({ target }) => {
  if (!target.matches("[data-copy]")) return;
  await navigator.clipboard.writeText(target.previousElementSibling.textContent);
  target.textContent = "Copied";
  window.setTimeout(() => { target.textContent = "Copy"; }, 2000);
});

const SEQUENCE = 0x30;
const CSR_BYTES_MAX = 16000;

function encodePEM(label, bytes) {
  const lines = btoa(String.fromCharCode(...new Uint8Array(bytes))).match(/.{1,64}/g);
  return `-----BEGIN ${label}-----\n${lines.join("\n")}\n-----END ${label}-----\n`;
}

// Encode a DER value of up to 65,535 bytes, as an array of bytes.
function der(tag, ...parts) {
  const body = parts.flatMap((part) => [...part]);
  const size = body.length;
  return [tag, ...(size < 128 ? [size] : size < 256 ? [0x81, size] : [0x82, size >> 8, size & 255]), ...body];
}

function derInteger(bytes) {
  const digits = [...bytes.slice(bytes.findIndex((byte) => byte > 0))];
  return der(0x02, digits[0] > 127 ? [0] : [], digits);
}

const ecdsa = (bits, digestNumber) => ({
  parameters: { name: "ECDSA", namedCurve: `P-${bits}`, hash: `SHA-${bits}` },
  algorithm: der(SEQUENCE, der(0x06, [0x2a, 0x86, 0x48, 0xce, 0x3d, 4, 3, digestNumber])), // ecdsa-with-SHA2 (RFC 5758)
  encodeSignature: (raw) => der(SEQUENCE, derInteger(raw.slice(0, bits / 8)), derInteger(raw.slice(bits / 8))),
});

const rsa = (bits) => ({
  parameters: { name: "RSASSA-PKCS1-v1_5", modulusLength: bits, publicExponent: new Uint8Array([1, 0, 1]), hash: "SHA-256" },
  algorithm: der(SEQUENCE, der(0x06, [0x2a, 0x86, 0x48, 0x86, 0xf7, 13, 1, 1, 11]), der(0x05)), // sha256WithRSAEncryption
  encodeSignature: (raw) => raw,
});

const KEY_TYPES = { p256: ecdsa(256, 2), p384: ecdsa(384, 3), rsa2048: rsa(2048), rsa3072: rsa(3072), rsa4096: rsa(4096) };

// Return a new private key and a CSR for it (RFC 2986), both as PEM.
async function generateKeyAndCSR(type, commonName) {
  const { parameters, algorithm, encodeSignature } = KEY_TYPES[type];
  const { publicKey, privateKey } = await crypto.subtle.generateKey(parameters, true, ["sign"]);
  const name = der(SEQUENCE, der(0x06, [0x55, 4, 3]), der(0x0c, new TextEncoder().encode(commonName)));
  const spki = new Uint8Array(await crypto.subtle.exportKey("spki", publicKey));
  const info = der(SEQUENCE, der(0x02, [0]), der(SEQUENCE, der(0x31, name)), spki, der(0xa0));
  const signature = new Uint8Array(await crypto.subtle.sign(parameters, privateKey, new Uint8Array(info)));
  return {
    key: encodePEM("PRIVATE KEY", await crypto.subtle.exportKey("pkcs8", privateKey)),
    csr: encodePEM("CERTIFICATE REQUEST", der(SEQUENCE, info, algorithm, der(0x03, [0], encodeSignature(signature)))),
  };
}

// Send the form without leaving the page, which would lose the key.
async function issueWithBrowserKey(form) {
  const fields = new URLSearchParams(new FormData(form));
  const { key, csr } = await generateKeyAndCSR(fields.get("key_type"), fields.get("label").trim());
  fields.set("csr", csr);
  const response = await fetch(form.action, { method: "POST", body: fields });
  const result = new DOMParser().parseFromString(await response.text(), "text/html");
  const link = result.getElementById("key");
  const error = result.getElementById("error");
  if (!link && !error) throw new Error(result.querySelector("h1")?.textContent ?? response.statusText);
  if (!link) {
    form.elements.form_token.value = result.querySelector('[name="form_token"]').value;
    return showError(result.querySelector("[aria-invalid]")?.name, ...error.childNodes);
  }
  link.href = URL.createObjectURL(new Blob([key], { type: "application/octet-stream" }));
  link.parentElement.hidden = false;
  document.querySelector("main").replaceChildren(...result.querySelector("main").childNodes);
  window.scrollTo(0, 0);
}

// Show an error beside the field with this name, or else at the top of the form.
function showError(name, ...content) {
  const notice = document.getElementById("error");
  const field = issueForm.querySelector(`label [name="${name}"]`);
  clearError();
  notice.replaceChildren(...content);
  notice.hidden = false;
  notice.tabIndex = -1;
  if (field) field.closest("label").after(notice);
  else issueForm.prepend(notice);
  field?.setAttribute("aria-invalid", "true");
  field?.setAttribute("aria-describedby", "error");
  (field ?? notice).focus();
}

function clearError() {
  document.getElementById("error").hidden = true;
  const field = issueForm.querySelector("[aria-invalid]");
  field?.removeAttribute("aria-invalid");
  field?.removeAttribute("aria-describedby");
}

const issueForm = document.getElementById("issue");
issueForm?.addEventListener("submit", async (event) => {
  const { format, csr } = issueForm.elements;
  if (csr?.value.includes("PRIVATE KEY")) {
    event.preventDefault();
    showError("csr", "This text contains a private key, and was not sent. Paste only the CERTIFICATE REQUEST block.");
  } else if (format?.value === "pem") {
    event.preventDefault();
    const button = issueForm.querySelector("button");
    button.disabled = true;
    await issueWithBrowserKey(issueForm).catch((error) => showError("", `The request failed: ${error.message}`));
    button.disabled = false;
  }
});

// A CSR's first element is a SEQUENCE. That of a private key or PKCS #12 file is an INTEGER.
const looksLikeDERRequest = (bytes) => bytes[0] === SEQUENCE && bytes[bytes[1] > 127 ? bytes[1] - 126 : 2] === SEQUENCE;

document.getElementById("csr-file")?.addEventListener("change", async ({ target }) => {
  if (!target.files.length) return;
  const bytes = new Uint8Array(await target.files[0].slice(0, CSR_BYTES_MAX).arrayBuffer());
  const text = new TextDecoder(bytes[0] === 0xff ? "utf-16le" : "utf-8").decode(bytes);
  const [block] = text.match(/-----BEGIN (NEW )?CERTIFICATE REQUEST-----[^-]*-----END [A-Z ]+-----/) ?? [];
  if (!block && !looksLikeDERRequest(bytes)) return showError("csr", "This file contains no certificate signing request.");
  issueForm.elements.csr.value = block ?? encodePEM("CERTIFICATE REQUEST", bytes);
  clearError();
});
