package mainstay

import (
	"encoding/binary"
	"os"
	"path/filepath"
	"strings"
	"testing"
	"time"
	"unicode/utf16"
)

func TestSettingsIdentifyTheClientOrFailAtOnce(t *testing.T) {
	ctx := t.Context()
	directory := t.TempDir()
	foreign := t.TempDir()
	for _, args := range []string{"create-ca", "create-node node1", "create-client alice --admin"} {
		command(t, directory, strings.Fields("cert "+args)...)
		command(t, foreign, strings.Fields("cert "+args)...)
	}
	file := func(name string) string { return filepath.Join(directory, "certs", name) }
	secure := startNode(t, "--tls-cert", file("node1.crt"))
	plain := startNode(t)
	admin := " --tls-cert certs/alice.crt --timeout 2m --endpoints " + secure.grpc
	command(t, directory, strings.Fields("user create app --role read-write --prefix app/"+admin)...)
	token := command(t, directory, strings.Fields("user token app"+admin)...)

	must(connectWith(t, Config{Endpoints: []string{secure.http}, TLS: TLSFiles{Cert: file("alice.crt")}}).Put(ctx, "secret", nil))
	ca := TLSFiles{CA: file("ca.crt")}
	for _, wrong := range []struct {
		endpoint string
		files    TLSFiles
		says     string
	}{
		{secure.http, TLSFiles{}, "requires TLS"},
		{secure.http, TLSFiles{CA: filepath.Join(foreign, "certs/ca.crt")}, "certificate"},
		{secure.http, TLSFiles{CA: ca.CA, Cert: filepath.Join(foreign, "certs/alice.crt")}, "certificate"},
		{secure.grpc, ca, "HTTP port"},
		{plain.http, ca, "TLS settings"},
		{plain.grpc, TLSFiles{}, "HTTP port"},
	} {
		// The test would time out before the client.
		_, err := connectWith(t, Config{Endpoints: []string{wrong.endpoint}, TLS: wrong.files, Timeout: time.Hour}).Put(ctx, "a", nil)
		is(t, err, ErrNotExecuted)
		says(t, err, wrong.says)
	}
	t.Setenv("MAINSTAY_ENDPOINTS", plain.grpc)
	for text, config := range map[string]Config{
		"no endpoint given": {},
		"a token needs TLS": {Token: token},
		"needs TLS; set":    {Endpoints: []string{"https://db1:7402"}},
		"not HOST:PORT":     {Endpoints: []string{"db1"}},
		"PEM":               {TLS: TLSFiles{CA: "go.mod"}},
	} {
		_, err := New(config)
		says(t, err, text)
	}

	// As PowerShell saves it.
	pem := "\ufeff" + strings.ReplaceAll(string(must(os.ReadFile(ca.CA))), "\n", "\r\n")
	is(t, os.WriteFile(file("saved.crt"), must(binary.Append(nil, binary.LittleEndian, utf16.Encode([]rune(pem)))), 0o600), nil)
	t.Setenv("MAINSTAY_TLS_CA", file("saved.crt"))
	t.Setenv("MAINSTAY_TOKEN", token)
	t.Setenv("MAINSTAY_HTTP_ENDPOINTS", " https://"+secure.http+"/, ")
	db := connect(t)
	is(t, must(db.Lock(ctx, "app/lock", time.Minute)).Unlock(), nil)
	_, err := db.Get(ctx, "secret")
	equal(t, refusedWith(err, "PERMISSION_DENIED"), true)
}
