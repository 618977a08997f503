package main

import (
	"context"
	"errors"
	"fmt"
	"math/rand/v2"
	"slices"
	"strings"

	"tumbler/internal/format/ttlv"
	store "tumbler/internal/service/kmip"
	kc "tumbler/tests/fixtures/kmipclient"
)

// kmipPortAttempts returns the attempts with malformed, slow or much input at the port of KMIP.
func kmipPortAttempts() []attempt {
	const rsa uint32 = 4
	large := kc.Message(store.LatestMinor, kc.Item(store.Encrypt, ttlv.Bytes(ttlv.Data, make([]byte, 1<<20-1<<10)))).Encode()
	empty := kc.Item(store.Query, slices.Repeat([]ttlv.Item{ttlv.Structure(ttlv.Attribute)}, ttlv.MaxItems-100)...)
	pair := kc.Item(store.CreateKeyPair, ttlv.Structure(ttlv.CommonTemplateAttribute,
		kc.Attribute("Cryptographic Algorithm", ttlv.Enum(0, rsa)), kc.Attribute("Cryptographic Length", ttlv.Integer(0, 4096))))
	secret := kc.Item(store.Register, kc.NewSecret(make([]byte, 64<<10))...)
	return []attempt{
		withAdapters(attempt{name: "a KMIP client sends malformed messages"}, (*adapters).sendMalformed),
		kmipFlood("connections to the KMIP port that send nothing", 2*maxOpenFiles, func(ctx context.Context, p floodWorker) error {
			conn, err := p.dial(ctx, fewFilesNode, kmipPort)
			if err != nil {
				return err
			}
			return p.keepOpen(ctx, conn)
		}),
		kmipFlood("KMIP clients that are not registered, and stop inside a message", 400, func(ctx context.Context, p floodWorker) error {
			return p.sendAndWait(ctx, newIdentity("stranger"), kc.Message(0, kc.Item(store.Query)).Encode()[:20])
		}),
		kmipFlood("messages of 1 MiB from a KMIP client without the last byte", 600, func(ctx context.Context, p floodWorker) error {
			return p.sendAndWait(ctx, p.kmip.thief, large[:len(large)-1])
		}),
		kmipFlood("KMIP clients that request 2 MiB and do not read them", 300, func(ctx context.Context, p floodWorker) error {
			conn, err := p.dialKMIP(ctx, 1, p.kmip.thief)
			if err != nil {
				return err
			}
			defer conn.NetConn().Close()
			defer context.AfterFunc(ctx, func() { conn.NetConn().Close() })()
			gets := append([]ttlv.Item{kc.Item(store.Locate, kc.Name("large"))}, slices.Repeat([]ttlv.Item{kc.Item(store.Get)}, 30)...)
			for p.ready(); err == nil; {
				_, err = conn.Write(kc.Message(conn.Minor, gets...).Encode())
			}
			return err
		}),
		kmipFlood("KMIP clients that send 20,000 empty fields in each message", 100, repeatBatch(empty)),
		kmipFlood("KMIP clients that register values of 64 KiB as fast as they can", 32, repeatBatch(secret)),
		kmipFlood("KMIP clients that create RSA keys of 4,096 bits as fast as they can", 32, repeatBatch(pair)),
	}
}

// kmipFlood is like flood, but the victim's KMIP client must be served too. The thief has an object
// with the name "large".
func kmipFlood(name string, many int, each func(context.Context, floodWorker) error) attempt {
	inner := floodWhile(name, many, each, func(ctx context.Context, t *target) error {
		return errors.Join(t.callers.waitServed(ctx), t.kmip.checkVictim(ctx))
	})
	return withAdapters(inner, func(a *adapters, ctx context.Context) (string, error) {
		found, err := a.send(ctx, 1, a.thief, kc.Item(store.Locate, kc.Name("large")))
		if err == nil && len(found.Items) == 0 {
			_, err = a.send(ctx, 1, a.thief, kc.Item(store.Register, kc.NewSecret(make([]byte, 64<<10), kc.Name("large"))...))
		}
		if err != nil {
			return "", err
		}
		return inner.try(ctx, a.target)
	})
}

// sendAndWait sends data to node 1, and keeps the connection open.
func (p floodWorker) sendAndWait(ctx context.Context, as kc.Identity, data []byte) error {
	conn, err := p.dialKMIP(ctx, 1, as)
	if err != nil {
		return err
	}
	defer conn.NetConn().Close()
	defer context.AfterFunc(ctx, func() { conn.NetConn().Close() })()
	if _, err := conn.Write(data); err != nil {
		return err
	}
	return p.keepOpen(ctx, conn)
}

// repeatBatch returns the work of a worker that sends a batch to node 1 again and again.
func repeatBatch(items ...ttlv.Item) func(context.Context, floodWorker) error {
	message := kc.Message(store.LatestMinor, items...).Encode()
	return repeatedly(func(ctx context.Context, p floodWorker) error {
		conn, err := p.dialKMIP(ctx, 1, p.kmip.thief)
		if err != nil {
			return err
		}
		defer conn.Close()
		defer context.AfterFunc(ctx, func() { conn.NetConn().Close() })()
		for err == nil {
			_, err = conn.Exchange(message)
		}
		return err
	})
}

// sendMalformed changes one byte in each message. The node must answer each, and never with an
// unexpected error.
func (a *adapters) sendMalformed(ctx context.Context) (string, error) {
	const count = 2000
	conn, err := floodWorker{target: a.target}.dialKMIP(ctx, 1, a.thief)
	if err != nil {
		return "", err
	}
	defer conn.Close()
	valid := kc.Message(conn.Minor, kc.Item(store.Locate, kc.Name(victimAdapter), owner), kc.Item(store.Get, a.object)).Encode()
	random := rand.New(rand.NewPCG(1, 1))
	for range count {
		message := slices.Clone(valid)
		message[ttlv.HeaderSize+random.IntN(len(valid)-ttlv.HeaderSize)] = byte(random.IntN(256))
		response, err := conn.Exchange(message)
		if text := string(response.Encode()); err != nil || strings.Contains(text, "unexpected error") || strings.Contains(text, secretPayload) {
			return "", errors.Join(fmt.Errorf("the answer to %x is %q", message, text), err)
		}
	}
	return fmt.Sprintf("the node answers all %d, and none with the object of another adapter", count), nil
}
