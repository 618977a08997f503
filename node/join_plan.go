package node

import (
	"errors"
	"time"

	"tumbler/api/admin"
	"tumbler/cryptounit/order"
	"tumbler/strictjson"
)

// JoinPlanFile is the file in data_dir with a JoinPlan, as JSON. The node deletes it when it is a
// member. The plan is not in the configuration, so that a node whose disk is lost or not mounted
// never creates a second cluster.
const JoinPlanFile = "join.json"

// JoinPlan tells a new node how it becomes a member without an operator: it creates the cluster, or
// it joins with a token. `tumbler setup` writes the plan.
type JoinPlan struct {
	Peers   []string    `json:"peers"`            // addresses of the other nodes' ports for nodes, as host:port
	Expires time.Time   `json:"expires"`          // after this time the node does not create the cluster, and the tokens are not valid
	Token   string      `json:"token,omitempty"`  // join token, unless the node creates the cluster
	Create  *NewCluster `json:"create,omitempty"` // not nil if the node creates the cluster
	// AfterOrder says that the cluster admits the node only after administrators have signed for
	// it.
	AfterOrder bool `json:"after_order,omitempty"`
	// Admit is only for a node that is restored from a backup. It has the tokens of the other
	// nodes, which were invited before the restore.
	Admit []InvitedToken `json:"admit,omitempty"`
}

// NewCluster has the first API key and the first join tokens of a cluster, without their secrets.
type NewCluster struct {
	By         string         `json:"by"` // name of the operator
	APIKeyID   order.ID       `json:"api_key_id"`
	APIKeyHash order.Digest   `json:"api_key_hash"`
	Tokens     []InvitedToken `json:"tokens,omitempty"`
}

// InvitedToken is the join token of one node, without its secret.
type InvitedToken struct {
	Node uint32       `json:"node"`
	ID   order.ID     `json:"id"`
	Hash order.Digest `json:"hash"`
}

const firstAPIKeyName = "bootstrap"

// PlanCluster returns the plans for the nodes of a new cluster, and the secret of its first API
// key. Node N is at addresses[N-1], and has plans[N-1]. Node 1 creates the cluster. by is the name
// of the operator.
func PlanCluster(addresses []string, by string, expires time.Time) (plans []JoinPlan, apiKey string, err error) {
	key, apiKey, err := order.NewAPIKey(firstAPIKeyName)
	if err != nil {
		return nil, "", err
	}
	create := &NewCluster{By: by, APIKeyID: key.ID, APIKeyHash: key.Hash}
	plans = []JoinPlan{{Peers: addresses[1:], Expires: expires, Create: create}}
	for i := 1; i < len(addresses); i++ {
		token, id, hash := admin.NewToken()
		create.Tokens = append(create.Tokens, InvitedToken{Node: uint32(i + 1), ID: id, Hash: hash})
		plans = append(plans, JoinPlan{Peers: append(addresses[:i:i], addresses[i+1:]...), Expires: expires, Token: token})
	}
	return plans, apiKey, nil
}

// PlanRestore returns the plans for the nodes of a cluster that will be restored at address: first
// that of the restored node, and then one for each number in others.
func PlanRestore(address string, others []uint32, expires time.Time) []JoinPlan {
	plans := []JoinPlan{{Peers: []string{}, Expires: expires}}
	for _, number := range others {
		token, id, hash := admin.NewToken()
		plans[0].Admit = append(plans[0].Admit, InvitedToken{Node: number, ID: id, Hash: hash})
		plans = append(plans, JoinPlan{Peers: []string{address}, Expires: expires, Token: token, AfterOrder: true})
	}
	return plans
}

// Validate returns an error if a node cannot follow the plan.
func (p JoinPlan) Validate() error {
	switch {
	case (p.Create != nil) != (len(p.Admit) > 0) && p.Token == "":
		return nil
	case p.Create != nil || len(p.Admit) > 0 || len(p.Peers) == 0:
		return errors.New("it must either create a cluster, or have a join token and the address of a member")
	}
	_, _, err := admin.ParseToken(p.Token)
	return err
}

// Expired reports whether it is too late for the plan, by the clock of this machine.
func (p JoinPlan) Expired() bool { return wallClock().After(p.Expires) }

// ExpiredInvitationAdvice says what to do if a JoinPlan has expired.
const ExpiredInvitationAdvice = "write a new one with `tumbler setup invite`. If no node of the cluster runs yet, begin again with a new directory (--dir)"

func decodeJoinPlan(data []byte) (plan JoinPlan, err error) {
	if err := strictjson.Unmarshal(data, &plan); err != nil {
		return plan, err
	}
	return plan, plan.Validate()
}
