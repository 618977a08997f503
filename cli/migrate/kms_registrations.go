package migrate

import (
	"cmp"
	"context"
	"fmt"
	"maps"
	"net/http"
	"slices"
	"strings"

	"tumbler/api/client"
	"tumbler/internal/remote/kmsclient"
)

const moveResourcesFirst = "A cloud service cannot use Tumbler. Give each resource a key of a service that continues, or copy its data elsewhere. " +
	"Until then, disabling its key in the old service takes the data offline, and the end of that service loses it."

// cloudUse says which keys have registrations in the old service.
type cloudUse struct {
	RegisteredKeys []registeredKey `json:"registered_keys"`
	// NotRead says why there may be more of them.
	NotRead string `json:"registrations_not_read,omitempty"`
}

type registeredKey struct {
	ID        string          `json:"id"`
	Name      string          `json:"name"`
	IsDeleted bool            `json:"is_deleted"` // in the old service
	Resources []cloudResource `json:"resources"`
}

// A cloudResource is a bucket, a database or anything else that has a registration.
type cloudResource struct {
	CRN                 string `json:"crn"`
	Service             string `json:"service"`
	Name                string `json:"name"`
	PreventsKeyDeletion bool   `json:"prevents_key_deletion"`
}

// resourceOf reads crn:version:cloud:type:service:location:scope:instance:resource type:resource.
func resourceOf(r client.OldRegistration) cloudResource {
	var part [10]string
	copy(part[:], strings.SplitN(r.ResourceCRN, ":", len(part)))
	if part[4] == "is" { // IBM's name for it, which nobody would recognize in a sentence
		part[4] = "VPC infrastructure"
	}
	name := cmp.Or(strings.TrimSpace(part[8]+" "+part[9]), part[7], r.ResourceCRN)
	return cloudResource{r.ResourceCRN, cmp.Or(part[4], "an unknown service"), name, r.PreventKeyDeletion}
}

func unknownUse(why error) cloudUse { return cloudUse{[]registeredKey{}, why.Error()} }

// wholeCloudUse also makes sure that the API key sees the whole instance, and returns its keys.
func (o *oldService) wholeCloudUse(ctx context.Context) (cloudUse, []oldKey) {
	keys, err := o.keys(ctx)
	if err != nil {
		return unknownUse(err), nil
	}
	use := o.cloudUse(ctx, keys, true)
	if _, err := o.instancePolicies(ctx); err != nil {
		use.NotRead = cmp.Or(use.NotRead, err.Error())
	}
	return use, keys
}

// cloudUse reads the registrations of keys, and with ofInstance those of all other keys too.
func (o *oldService) cloudUse(ctx context.Context, keys []oldKey, ofInstance bool) cloudUse {
	use := cloudUse{RegisteredKeys: []registeredKey{}}
	byKey, err := o.registrationsByKey(ctx, keys, ofInstance)
	if err != nil {
		use = unknownUse(err)
	}
	listed := map[string]oldKey{}
	for _, k := range keys {
		listed[k.ID] = k
	}
	for id, registrations := range byKey {
		k := registeredKey{ID: id, Name: cmp.Or(listed[id].Name, id), IsDeleted: listed[id].State == client.KeyDestroyed}
		for _, r := range registrations {
			k.Resources = append(k.Resources, resourceOf(r))
		}
		use.RegisteredKeys = append(use.RegisteredKeys, k)
	}
	slices.SortFunc(use.RegisteredKeys, func(a, b registeredKey) int { return cmp.Or(cmp.Compare(a.Name, b.Name), cmp.Compare(a.ID, b.ID)) })
	return use
}

// registrationsByKey returns what it has found also after an error. It asks for single keys only
// without the list of the instance, and for deleted keys, which that list need not have.
func (o *oldService) registrationsByKey(ctx context.Context, keys []oldKey, ofInstance bool) (map[string][]client.OldRegistration, error) {
	type registration struct { // without the dates, which the published service does not write as RFC 3339
		KeyID string `json:"keyId"`
		client.OldRegistration
	}
	byKey, hasList := map[string][]client.OldRegistration{}, false
	if ofInstance {
		all, err := getAll(ctx, o, "listing the registrations", "/keys/registrations?", func(r registration) string { return r.KeyID + " " + r.ResourceCRN })
		if hasList = err == nil; !hasList && !isUnknownCall(err) && !isAboutTheCall(kmsclient.RefusalIn(err)) {
			return nil, err
		}
		for _, r := range all {
			id := strings.ToLower(r.KeyID)
			byKey[id] = append(byKey[id], r.OldRegistration)
		}
	}
	for _, k := range keys {
		isDeleted := k.State == client.KeyDestroyed
		if k.Extractable || hasList && !isDeleted {
			continue
		}
		found, err := o.registrations(ctx, k.ID)
		isGone := isDeleted && slices.Contains([]int{http.StatusNotFound, http.StatusConflict, http.StatusGone}, kmsclient.RefusalIn(err).Status)
		if err != nil && !isGone {
			return byKey, err
		}
		if len(found) > 0 {
			byKey[k.ID] = found
		}
	}
	return byKey, nil
}

// services returns the cloud services that use the key, each once.
func (k registeredKey) services() (names []string) {
	for _, r := range k.Resources {
		names = append(names, r.Service)
	}
	slices.Sort(names)
	return slices.Compact(names)
}

// warnings returns a line for each cloud service, and one if there may be more.
func (u cloudUse) warnings() (lines []string) {
	names := map[string][]string{}
	for _, k := range u.RegisteredKeys {
		if k.IsDeleted {
			k.Name += " (deleted there)"
		}
		for _, service := range k.services() {
			names[service] = append(names[service], k.Name)
		}
	}
	for _, service := range slices.Sorted(maps.Keys(names)) {
		lines = append(lines, fmt.Sprintf("Keys with registrations of %s in the old service: %s", service, someOf(names[service])))
	}
	if u.NotRead != "" {
		lines = append(lines, "Cloud services may use keys whose registrations were not read: "+u.NotRead+
			". To check, give `tumbler migrate status` the --from flags with the API key of a Manager, or read Associated resources in the old service's console")
	}
	return lines
}
