package cluster

import (
	"io"
	"slices"
	"strings"

	"tumbler/api/client"
	"tumbler/cli/command"
)

// withoutFormerNodes takes the addresses of nodes that were replaced or removed out of a survey:
// nothing answers there, and every member has another address. It keeps all addresses if the caller
// uses other names than the members do, since a silent one may then belong to a member.
func withoutFormerNodes(s client.Survey) (answers []client.StatusAnswer, former []string) {
	isMember := func(address string) bool {
		return slices.ContainsFunc(s.Best.Members, func(m client.Member) bool { return m.APIAddress == address })
	}
	if isMember("") || !slices.ContainsFunc(s.Answers, func(a client.StatusAnswer) bool { return isMember(a.Address) }) {
		return s.Answers, nil
	}
	for _, a := range s.Answers {
		if isSilent(a) && !isMember(a.Address) {
			former = append(former, a.Address)
		} else {
			answers = append(answers, a)
		}
	}
	return answers, former
}

func (r report) noteFormerAddresses(w io.Writer) {
	if len(r.formerAddresses) > 0 {
		command.PrintWrapped(w, "NOTE: ", "No member is at "+strings.Join(r.formerAddresses, ", ")+
			". Run `tumbler setup workstation`, or change "+command.EnvAddress+" if you have set it by hand.")
	}
}
