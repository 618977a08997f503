package fsm

import (
	"errors"
	"testing"
)

func TestFieldsOfTransitNeedTheirLevel(t *testing.T) {
	settings := TransitSettings{DeletionForbidden: true}
	for _, c := range []Command{
		&CreateKey{Metadata: KeyMetadata{Transit: settings}}, &UpdateKey{Transit: &settings},
		&UpdateInstance{Settings: InstanceSettings{Mounts: []Mount{{}}}}, &UpdateInstance{Settings: InstanceSettings{WrappingKey: ID{1}}},
		&UpdateInstance{Settings: InstanceSettings{Policies: InstancePolicies{TransitExport: Policy{Enabled: true}}}},
		&UpdateInstance{Settings: InstanceSettings{Policies: InstancePolicies{VaultDefaults: Policy{Enabled: true}}}},
	} {
		if !errors.Is(checkFeatureLevel(c, TransitLevel-1), ErrFeatureLevel) || checkFeatureLevel(c, TransitLevel) != nil {
			t.Errorf("%+v needs level %d", c, neededLevel(c))
		}
	}
}
