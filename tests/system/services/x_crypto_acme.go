// Obtains a certificate with golang.org/x/crypto/acme, the library behind cert-manager, and prints
// the chain. It also changes the account's contact and key, and deactivates the account.
//
// Usage: x-crypto-acme DIRECTORY_URL ROOT_FILE EAB_KEY_ID EAB_KEY NAME...
package main

import (
	"context"
	"crypto/ecdsa"
	"crypto/elliptic"
	"crypto/rand"
	"crypto/tls"
	"crypto/x509"
	"encoding/base64"
	"encoding/pem"
	"log"
	"net/http"
	"os"
	"slices"
	"time"

	"golang.org/x/crypto/acme"
)

func check(err error) {
	if err != nil {
		log.Fatal(err)
	}
}

func must[T any](value T, err error) T {
	check(err)
	return value
}

func newKey() *ecdsa.PrivateKey {
	return must(ecdsa.GenerateKey(elliptic.P256(), rand.Reader))
}

func main() {
	ctx, cancel := context.WithTimeout(context.Background(), time.Minute)
	defer cancel()
	roots, names := x509.NewCertPool(), os.Args[5:]
	roots.AppendCertsFromPEM(must(os.ReadFile(os.Args[2])))
	transport := &http.Transport{TLSClientConfig: &tls.Config{RootCAs: roots}}
	client := &acme.Client{Key: newKey(), DirectoryURL: os.Args[1], HTTPClient: &http.Client{Transport: transport}}

	binding := &acme.ExternalAccountBinding{KID: os.Args[3], Key: must(base64.RawURLEncoding.DecodeString(os.Args[4]))}
	account := must(client.Register(ctx, &acme.Account{ExternalAccountBinding: binding}, acme.AcceptTOS))
	account.Contact = []string{"mailto:ann@example.org"}
	must(client.UpdateReg(ctx, account))
	check(client.AccountKeyRollover(ctx, newKey()))
	if found := must(client.GetReg(ctx, "")); !slices.Equal(found.Contact, account.Contact) || found.OrdersURL == "" {
		log.Fatalf("unexpected account: %+v", found)
	}

	order := must(client.AuthorizeOrder(ctx, acme.DomainIDs(names...)))
	for _, url := range order.AuthzURLs {
		must(client.WaitAuthorization(ctx, url))
	}
	csr := must(x509.CreateCertificateRequest(rand.Reader, &x509.CertificateRequest{DNSNames: names}, newKey()))
	chain, _, err := client.CreateOrderCert(ctx, order.FinalizeURL, csr, true)
	check(err)
	for _, der := range chain {
		check(pem.Encode(os.Stdout, &pem.Block{Type: "CERTIFICATE", Bytes: der}))
	}
	check(client.RevokeAuthorization(ctx, order.AuthzURLs[0]))
	check(client.DeactivateReg(ctx))
}
