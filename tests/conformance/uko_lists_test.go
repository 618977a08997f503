package conformance_test

import (
	"maps"
	"net/http"
	"reflect"
	"slices"
	"strings"
	"time"

	"github.com/IBM/go-sdk-core/v5/core"
	"github.com/IBM/ibm-hpcs-uko-sdk/ukov4"
	"github.com/stretchr/testify/assert"
	"github.com/stretchr/testify/require"
)

// filters has two values for each parameter of a list: one that selects the element that the check
// looks for, and one that leaves it out.
type filters map[string][2]any

func anyOf(selecting, other string) [2]any {
	return [2]any{[]string{other, selecting}, []string{other}}
}

// withTimes adds the filters for times. The element has these times.
func (f filters) withTimes(times map[string]time.Time) filters {
	for name, at := range times {
		day := func(later int) string { return at.UTC().AddDate(0, 0, later).Format(time.DateOnly) }
		f[name], f[name+"_min"], f[name+"_max"] = [2]any{day(0), day(1)}, [2]any{day(0), day(1)}, [2]any{day(0), day(-1)}
		if strings.HasSuffix(name, "_at") {
			f[name+"_min"] = [2]any{at.Format(time.RFC3339Nano), at.Add(time.Millisecond).Format(time.RFC3339Nano)}
		}
	}
	return f
}

// checkFilters tries each filter that the options of a list have. The options in base select just
// one element. It fails the check if f lacks a filter.
func checkFilters[Options, List any](u *uko, list func(*Options) (*List, *core.DetailedResponse, error), base object, f filters) {
	for field := range reflect.TypeFor[Options]().Fields() {
		name, _, _ := strings.Cut(field.Tag.Get("json"), ",")
		if slices.Contains([]string{"", "id", "Accept", "limit", "offset", "sort"}, name) {
			continue
		}
		require.Contains(u, f, name)
		for i, value := range f[name] {
			options := maps.Clone(base)
			options[name] = value
			assert.EqualValues(u, 1-i, convert[object](got(list(new(convert[Options](options)))))["total_count"], "%s=%v", name, value)
		}
	}
}

// otherVault returns the filter for the vault of the check, and for an empty one.
func (u *uko) otherVault() [2]any {
	return anyOf(u.vaultID, *got(u.sdk.CreateVault(u.sdk.NewCreateVaultOptions(u.prefix + "other"))).ID)
}

// rotatedKey returns a key with two versions, and the filters for its second version.
func (u *uko) rotatedKey() (*ukov4.ManagedKey, filters) {
	k := u.rotate(u.activeKey())
	return k, filters{
		"vault.id": u.otherVault(), "algorithm": anyOf("aes", "rsa"), "state": anyOf("active", "destroyed"), "label": {*k.Label, u.prefix},
		"size": {"256", "128"}, "size_min": {"256", "257"}, "size_max": {"256", "255"}, "managing_systems": anyOf("web", "workstation"),
		"referenced_keystores[].type": anyOf(kmsType, "aws_kms"), "instances[].keystore.type": anyOf(kmsType, "cca"), "referenced_keystores[].name": anyOf("main", "ma"),
		"template.name": {"ma", "ain"}, "template.id": anyOf(*k.Template.ID, *k.ID), "template.type[]": anyOf("user_defined", "shadow"),
	}.withTimes(map[string]time.Time{
		"activation_date": time.Time(*k.ActivationDate), "expiration_date": time.Time(*k.ExpirationDate), "deactivation_date": time.Time(*k.ExpirationDate),
		"created_at": time.Time(*k.CreatedAt), "updated_at": time.Time(*k.UpdatedAt), "rotated_at": time.Time(*k.RotatedAt),
	})
}

// registered returns a key with three registrations, and the names of their resources in descending
// order.
func (u *uko) registered() (_ *ukov4.ManagedKey, crns []any) {
	k := u.activeKey()
	for _, name := range []string{"c", "b", "a"} {
		crns = append(crns, u.register(*k.Label, name))
	}
	return k, crns
}

func (u *uko) checkResources(list *ukov4.AssociatedResourceList, k *ukov4.ManagedKey) {
	require.Len(u, list.AssociatedResources, 3)
	r := list.AssociatedResources[0]
	u.equal([]string{*r.ManagedKey.ID, *r.ReferencedKeystore.Name, *r.KeyIdInKeystore, *r.ComIbmCloudKmsRegistration.ServiceName},
		[]string{*k.ID, "main", u.metadata(*k.Label).ID, "storage"})
}

// pager is a pager of the SDK.
type pager[T any] interface {
	HasNext() bool
	GetNext() ([]T, error)
}

// paged returns a field of all elements of a list. The list must have three elements, on two pages.
func paged[T any](u *uko, field string, p pager[T]) (values []any) {
	var sizes []int
	for p.HasNext() {
		page := must(p.GetNext())
		sizes = append(sizes, len(page))
		for _, element := range page {
			values = append(values, convert[object](element)[field])
		}
	}
	u.equal(sizes, []int{2, 1})
	return values
}

// three calls create with three names that are not in order, and returns them in descending order.
func three[T any](prefix string, create func(name string) T) []any {
	for _, name := range []string{"b", "c", "a"} {
		create(name)
	}
	return []any{prefix + "c", prefix + "b", prefix + "a"}
}

// threeKeys returns the id of a keystore, and the labels of its keys in descending order.
func (u *uko) threeKeys() (keystore string, labels []any) {
	u.template("main")
	keystore = *u.keystore("main").ID
	return keystore, three(u.prefix, func(name string) any { return u.key("main", name) })
}

var byName, byLabel = []string{"-name"}, []string{"size", "-label"}

var listMethods = ukoMethods{
	"ListVaults": func(u *uko) {
		u.call(200, "PATCH", "vaults/"+*u.vault().ID, object{"description": "for all orders"})
		checkFilters(u, u.sdk.ListVaults, object{"name": u.prefix}, filters{"name": {u.prefix + "v", u.prefix[1:]}, "description": {"all", "none"}})
	},
	"ListKeystores": func(u *uko) {
		u.keystore("main")
		checkFilters(u, u.sdk.ListKeystores, object{"vault.id": []string{u.vaultID}}, filters{
			"vault.id": u.otherVault(), "type": anyOf(kmsType, "aws_kms"), "name": {"ai", "x"}, "description": {"he m", "x"}, "group": {"main", "ma"},
			"groups[]": {"ma,main", "ma"}, "location": anyOf("cluster", "moon"),
		})
	},
	"ListKeyTemplates": func(u *uko) {
		t := got(u.sdk.CreateKeyTemplate(u.templateOptions("main").SetNamingScheme("a-<app>")))
		checkFilters(u, u.sdk.ListKeyTemplates, object{"vault.id": []string{u.vaultID}}, filters{
			"vault.id": u.otherVault(), "name": {"ma", "ain"}, "naming_scheme": {"app", "x"}, "key.algorithm": anyOf("aes", "rsa"),
			"key.size": {"256", "128"}, "key.size_min": {"256", "1024"}, "key.size_max": {"1024", "255"}, "managing_systems": anyOf("web", "workstation"),
			"keystores[].type": anyOf(kmsType, "cca"), "keystores[].group": anyOf("main", "ma"), "type[]": anyOf("user_defined", "system"), "state": anyOf("unarchived", "archived"),
		}.withTimes(map[string]time.Time{"created_at": time.Time(*t.CreatedAt), "updated_at": time.Time(*t.UpdatedAt)}))
	},
	"ListManagedKeys": func(u *uko) {
		_, f := u.rotatedKey()
		checkFilters(u, u.sdk.ListManagedKeys, object{"vault.id": []string{u.vaultID}}, f)
	},
	"ListManagedKeysFromKeystore": func(u *uko) {
		k, f := u.rotatedKey()
		checkFilters(u, u.sdk.ListManagedKeysFromKeystore, object{"id": k.ReferencedKeystores[0].ID}, f)
		require.Empty(u, got(u.sdk.ListManagedKeysFromKeystore(u.sdk.NewListManagedKeysFromKeystoreOptions(*u.keystore("other").ID))).ManagedKeys)
	},
	"ListManagedKeyVersions": func(u *uko) {
		k, f := u.rotatedKey()
		checkFilters(u, u.sdk.ListManagedKeyVersions, object{"id": k.ID, "rotated_at_min": "2000-01-01"}, f.withTimes(map[string]time.Time{"created_at": time.Time(*k.RotatedAt)}))
	},
	"ListAssociatedResourcesForManagedKey": func(u *uko) {
		k, _ := u.registered()
		u.checkResources(got(u.sdk.ListAssociatedResourcesForManagedKey(u.sdk.NewListAssociatedResourcesForManagedKeyOptions(*k.ID))), k)
	},
	"ListAssociatedResourcesForTargetKeystore": func(u *uko) {
		k, _ := u.registered()
		u.checkResources(got(u.sdk.ListAssociatedResourcesForTargetKeystore(u.sdk.NewListAssociatedResourcesForTargetKeystoreOptions(*k.ReferencedKeystores[0].ID))), k)
	},

	"NewVaultsPager": func(u *uko) {
		want := three(u.prefix, func(name string) any { return got(u.sdk.CreateVault(u.sdk.NewCreateVaultOptions(u.prefix + name))) })
		u.equal(paged(u, "name", must(u.sdk.NewVaultsPager(u.sdk.NewListVaultsOptions().SetName(u.prefix).SetLimit(2).SetSort(byName)))), want)
	},
	"NewKeystoresPager": func(u *uko) {
		want := three("", u.keystore)
		u.equal(paged(u, "name", must(u.sdk.NewKeystoresPager(u.sdk.NewListKeystoresOptions().SetVaultID([]string{u.vaultID}).SetLimit(2).SetSort(byName)))), want)
	},
	"NewKeyTemplatesPager": func(u *uko) {
		want := three("", u.template)
		u.equal(paged(u, "name", must(u.sdk.NewKeyTemplatesPager(u.sdk.NewListKeyTemplatesOptions().SetVaultID([]string{u.vaultID}).SetLimit(2).SetSort(byName)))), want)
	},
	"NewManagedKeysPager": func(u *uko) {
		_, want := u.threeKeys()
		u.equal(paged(u, "label", must(u.sdk.NewManagedKeysPager(u.sdk.NewListManagedKeysOptions().SetVaultID([]string{u.vaultID}).SetLimit(2).SetSort(byLabel)))), want)
	},
	"NewManagedKeysFromKeystorePager": func(u *uko) {
		id, want := u.threeKeys()
		u.equal(paged(u, "label", must(u.sdk.NewManagedKeysFromKeystorePager(u.sdk.NewListManagedKeysFromKeystoreOptions(id).SetLimit(2).SetSort(byLabel)))), want)
	},
	"NewManagedKeyVersionsPager": func(u *uko) {
		k := u.rotate(u.rotate(u.activeKey()))
		u.equal(paged(u, "version", must(u.sdk.NewManagedKeyVersionsPager(u.sdk.NewListManagedKeyVersionsOptions(*k.ID).SetLimit(2)))), []any{3.0, 2.0, 1.0})
	},
	"NewAssociatedResourcesForManagedKeyPager": func(u *uko) {
		k, want := u.registered()
		options := u.sdk.NewListAssociatedResourcesForManagedKeyOptions(*k.ID).SetLimit(2).SetSort(byName)
		u.equal(paged(u, "name", must(u.sdk.NewAssociatedResourcesForManagedKeyPager(options))), want)
	},
	"NewAssociatedResourcesForTargetKeystorePager": func(u *uko) {
		k, want := u.registered()
		options := u.sdk.NewListAssociatedResourcesForTargetKeystoreOptions(*k.ReferencedKeystores[0].ID).SetLimit(2).SetSort(byName)
		u.equal(paged(u, "name", must(u.sdk.NewAssociatedResourcesForTargetKeystorePager(options))), want)

		var names []any
		for cursor := any("start"); cursor != nil; {
			page := u.call(http.StatusOK, "GET", "keystores/"+*options.ID+"/associated_resources?limit=2&cursor="+cursor.(string), nil)
			for _, r := range convert[[]object](page["associated_resources"]) {
				names = append(names, r["name"])
			}
			cursor = page["next_cursor"]
			require.LessOrEqual(u, len(names), len(want))
		}
		require.ElementsMatch(u, want, names)
	},
}
