package kms

import (
	"cmp"
	"context"
	"fmt"
	"io"
	"time"

	"tumbler/api/client"
	"tumbler/cli/command"
	"tumbler/cli/internal/paging"
)

func rotateKey(ctx context.Context, i *command.Invocation) error {
	switch err := cmp.Or(i.CheckExclusive("all", "import"), i.CheckRequires("older-than", "all")); {
	case err != nil:
		return err
	case i.Bool("all") && i.Args[0] != "":
		return i.UsageErrorf("give KEY or --all, but not both")
	case !i.Bool("all") && i.Args[0] == "":
		return i.UsageErrorf("KEY is missing")
	}
	material, encryption, err := readMaterial(i, true)
	if err != nil {
		return err
	}
	defer clear(material)
	if i.Bool("all") {
		return rotateAllKeys(ctx, i)
	}
	kms, id, err := keyToChange(ctx, i, false)
	if err != nil {
		return err
	}
	payload, encryption, err := encryptMaterial(ctx, i, kms, material, encryption)
	if err != nil {
		return err
	}
	if err := kms.RotateEncrypted(ctx, id, payload, encryption); err != nil {
		return err
	}
	key, err := kms.Metadata(ctx, id)
	if err != nil {
		return fmt.Errorf("the key was rotated, so do not run the command again. Reading its new version failed: %w", err)
	}
	if key.AlgorithmType != "" && key.AlgorithmType != "AES" && key.KeyVersion != nil { // only Vault's interface uses it
		return i.PrintOK(key, fmt.Sprintf("The key was rotated. Its current version has the number %d.", key.KeyVersion.Number),
			"What older versions have made stays valid.")
	}
	return i.PrintOK(key, "The key was rotated. Its current version is "+versionID(key.KeyVersion)+".",
		"Older ciphertexts stay valid. `tumbler kms key rewrap` renews one.")
}

func listVersions(ctx context.Context, i *command.Invocation) error {
	limit, offset, err := paging.Read(i)
	if err != nil {
		return err
	}
	total := 0
	versions, err := useKey(ctx, i, func(kms *client.KMS, key string) (versions []client.KeyVersion, err error) {
		versions, total, err = kms.Versions(ctx, key, limit, offset)
		return versions, err
	})
	if err != nil {
		return err
	}
	return i.PrintResult(map[string]any{"versions": versions, "total": total}, func(w io.Writer) {
		t := command.NewTable("VERSION", "CREATED", "NO.", "REMARK")
		wear, isUsed := command.NewTable("NO.", "TRANSIT ENCRYPTIONS", "OF THE LIMIT"), false
		for n, v := range versions {
			remark := "-"
			switch {
			case offset+n == 0:
				remark = "current"
			case v.RestoreExpirationDate != nil:
				remark = "trimmed, kept until " + v.RestoreExpirationDate.UTC().Format(time.DateOnly)
			case v.Disabled:
				remark = "off"
			}
			t.AddRow(v.ID, formatDate(v.CreationDate), cmp.Or(int(v.Number), total-offset-n), remark)
			if count := v.TransitEncryptions; count > 0 {
				wear.AddRow(v.Number, command.FormatCount(count), fmt.Sprintf("%d%%", count/(1<<32/100)))
				isUsed = true
			}
		}
		t.Print(w)
		if isUsed {
			command.PrintLine(w, "")
			wear.Print(w)
		}
		paging.PrintRest(w, "version", offset, len(versions), total)
	})
}

func versionID(v *client.KeyVersion) string {
	if v == nil {
		return ""
	}
	return v.ID
}
